"""Splits text into a training set and a held-out set, on which no peer trains.

The split depends only on the SHA-256 of a document's name, so all peers agree on it without communication, regardless
of which files they have and in which order."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from swarm.data.base.sample import Sample

HELD_OUT_PIECES, SHORTEST_PIECE_CHARS = 32, 500
"""The most pieces that are held out of a split document, and their minimum length."""
LONG_DOCUMENT_CHARS = 2**26
"""Longer documents have more pieces instead of larger ones."""


class SplitSample(NamedTuple):
    sample: Sample
    is_held_out: bool
    is_first: bool
    """Whether it starts a document or a document's held-out part. The parts of a long document are consecutive."""


def is_held_out(name: str, *, held_out_percent: float) -> bool:
    """Whether the document of that name is never trained on; the same answer on every machine."""
    number = int.from_bytes(hashlib.sha256(name.encode("utf-8", "surrogatepass")).digest(), "big")
    return number % 10_000 < held_out_percent * 100


def split_samples(
    shards: Sequence[Callable[[], Iterable[Sample]]], *, held_out_percent: float
) -> Iterator[SplitSample]:
    """Assign each non-empty sample to a side by its name. Each of `shards` yields its samples when called.

    If that leaves a side of plain text empty (one long file, a handful of rows), each document is split instead. Pieces
    from all over it are held out under the same name, since its end alone may be a licence or an index."""
    lengths = _document_chars(shards, held_out_percent)
    done: Counter[tuple[int, str]] = Counter()
    last = None
    for number, read in enumerate(shards):
        for sample in read():
            if lengths is None:
                sides = [(sample.text, is_held_out(sample.name, held_out_percent=held_out_percent))]
            else:
                key = number, sample.name
                length = lengths.get(key, LONG_DOCUMENT_CHARS)
                sides = list(_cut_pieces(sample.text, start=done[key], length=length, percent=held_out_percent))
                done[key] += len(sample.text)
            for text, is_held in sides:
                if text:
                    document = (number, sample.name, is_held)
                    yield SplitSample(sample._replace(text=text), is_held, document != last)
                    last = document


def _cut_pieces(text: str, *, start: int, length: int, percent: float) -> Iterator[tuple[str, bool]]:
    """(piece, whether it is held out) of a `text` that begins at character `start` of a document of that `length`. The
    document has equal sections, and the middle of each is held out; of one that is too short for two, the end."""
    held = max(1, round(length * percent / 100))
    sections = max(1, min(held // SHORTEST_PIECE_CHARS, HELD_OUT_PIECES))
    period, piece = max(1, length // sections), held // sections
    before = (period - piece) // 2 if sections > 1 else period - piece
    at = 0
    while at < len(text):
        offset = (start + at - before) % period
        end = at + (piece if offset < piece else period) - offset
        yield text[at:end], offset < piece
        at = end


def _document_chars(
    shards: Sequence[Callable[[], Iterable[Sample]]], held_out_percent: float
) -> Counter[tuple[int, str]] | None:
    """The length of each document by (shard, name) if documents must be split; None if whole ones are held out, which
    the first samples show. Reading stops at a very long document, so that training need not wait for its end."""
    chars: Counter[tuple[int, str]] = Counter()
    sides = set()
    for number, read in enumerate(shards):
        for sample in read():
            if sample.text:
                sides.add(is_held_out(sample.name, held_out_percent=held_out_percent))
                if len(sides) == 2 or sample.prompt:
                    return None
                chars[number, sample.name] += len(sample.text)
                if chars[number, sample.name] > LONG_DOCUMENT_CHARS:
                    del chars[number, sample.name]
                    return chars
    return chars
