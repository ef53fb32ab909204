"""Splits text into a training set and a held-out set, on which no peer trains.

The side of a sample depends only on the SHA-256 of its prompt, or of its text if it has none. So all peers agree on it
without communication, whichever files they have and in whatever order, and all copies of a prompt are on one side."""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.shards import Shard, find_eval_shards

HELD_OUT_PIECES, SHORTEST_PIECE_CHARS = 32, 500
"""The most pieces that are held out of a split document, and their minimum length."""
LONG_DOCUMENT_CHARS = 2**26
"""Longer documents have more pieces instead of larger ones."""
SHORT_ANSWER_CHARS = 100
"""Unrelated chats may open with the same greeting, instruction or example, to which the answer is short."""
UNEVEN_ROWS, UNEVEN_FACTOR = 20, 2
"""Chance alone does not hold out this many rows more than this multiple of the wanted share."""

ReadSamples = Callable[[], Iterable[Sample]]


class SplitSample(NamedTuple):
    sample: Sample
    is_held_out: bool
    is_first: bool
    """Whether it starts a document or a document's held-out part. The parts of a long document are consecutive."""


def is_held_out(name: str, *, held_out_percent: float) -> bool:
    """Whether the document of that name is never trained on; the same answer on every machine."""
    return _is_among(_digest(name), held_out_percent)


def content_key(sample: Sample, *, of_opening: bool = False) -> bytes:
    """The same for samples with the same prompt, apart from case and spacing, or else with the same text.

    `of_opening`: a chat counts only up to its first long answer, so that its continuations have the same key."""
    prompt = _questions(json.loads(sample.text), of_opening) if sample.kind == "chat" else sample.prompt
    return _digest(" ".join(prompt.casefold().split()) or sample.text.strip())


def _questions(chat: dict[str, Any], of_opening: bool) -> str:
    if "completion" in chat:
        return str(chat["prompt"])
    said = []
    for message in chat["messages"]:
        if message["role"] != "assistant":
            said.append(message["content"])
        elif of_opening and said and len(message["content"]) > SHORT_ANSWER_CHARS and message.get("weight") != 0:
            break
    return " ".join(said)


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()


def _is_among(digest: bytes, percent: float) -> bool:
    return int.from_bytes(digest, "big") % 10_000 < percent * 100


@dataclass(frozen=True)
class HeldOutRule:
    """Which samples of a source are not trained on."""

    percent: float
    by_name: bool = False
    """For legacy sources, and for the standard library, whose files differ a little between versions of Python."""
    eval_shards: Sequence[Shard] | None = None
    """The validation files. If there are any, they take the place of `percent`."""

    @classmethod
    def of(
        cls,
        source: SourceConfig,
        *,
        cache: Path | None = None,
        files: LocalFiles | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> HeldOutRule:
        """Raises the errors of `find_eval_shards`."""
        shards = find_eval_shards(source, cache=cache, files=files, warn=warn)
        return cls(source.held_out_percent, source.is_legacy or source.stdlib, shards)

    def excludes(self, sample: Sample) -> bool:
        """Whether a non-empty sample is held out, or is a copy of one in the validation files."""
        if self.eval_shards is not None:
            return content_key(sample) in self._eval_keys
        return _is_among(_digest(sample.name) if self.by_name else content_key(sample, of_opening=True), self.percent)

    def eval_samples(self) -> Iterator[SplitSample]:
        """The samples of the validation files."""
        return _mark_documents([shard.samples for shard in self.eval_shards or ()], lambda *_: True)

    @cached_property
    def _eval_keys(self) -> set[bytes]:
        return {content_key(found.sample) for found in self.eval_samples()}


def split_samples(
    shards: Sequence[ReadSamples], rule: HeldOutRule, warn: Callable[[str], None] = lambda text: None
) -> Iterator[SplitSample]:
    """Assign each non-empty sample to a side. Each of `shards` yields its samples when called.

    If that leaves a side of plain text empty (one long file, a handful of rows), each document is split instead. Pieces
    from all over it are held out under the same name, since its end alone may be a licence or an index."""
    if rule.eval_shards is not None:
        yield from rule.eval_samples()
        yield from _without_copies(shards, rule, warn)
    elif (lengths := _document_chars(shards, rule)) is not None:
        yield from _split_documents(shards, lengths, rule.percent)
    elif rule.by_name or not all(found.is_held_out for found in _mark_documents(shards, rule.excludes)):
        held = total = 0
        for found in _mark_documents(shards, rule.excludes):
            held, total = held + (found.is_held_out and found.is_first), total + found.is_first
            yield found
        if held > UNEVEN_ROWS + UNEVEN_FACTOR * total * rule.percent / 100:
            warn(
                f"{held:,} of {total:,} rows are held out, because many have the same prompt or text. To train on "
                "them, name other rows for validation: --eval-data FILE"
            )
    else:  # as with many answers to a single prompt
        yield from _mark_documents(shards, lambda sample: False)


def _mark_documents(shards: Sequence[ReadSamples], holds_out: Callable[[Sample], bool]) -> Iterator[SplitSample]:
    """The parts of a long document, which have the same name, follow its first one."""
    for read in shards:
        last, is_held = None, False
        for sample in read():
            if sample.text:
                is_first, last = sample.name != last, sample.name
                is_held = holds_out(sample) if is_first or sample.prompt else is_held
                yield SplitSample(sample, is_held, is_first)


def _without_copies(
    shards: Sequence[ReadSamples], rule: HeldOutRule, warn: Callable[[str], None]
) -> Iterator[SplitSample]:
    copies = total = 0
    for found in _mark_documents(shards, rule.excludes):
        copies, total = copies + found.is_held_out, total + 1
        if not found.is_held_out:
            yield found
    if copies:
        warn(f"left out {copies:,} of {total:,} training rows, whose prompt or text is also in the validation data")


def _split_documents(
    shards: Sequence[ReadSamples], lengths: Counter[tuple[int, str]], percent: float
) -> Iterator[SplitSample]:
    done: Counter[tuple[int, str]] = Counter()
    last = None
    for number, read in enumerate(shards):
        for sample in read():
            key = number, sample.name
            length = lengths.get(key, LONG_DOCUMENT_CHARS)
            for text, is_held in _cut_pieces(sample.text, start=done[key], length=length, percent=percent):
                if text:
                    yield SplitSample(sample._replace(text=text), is_held, (key, is_held) != last)
                    last = key, is_held
            done[key] += len(sample.text)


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


def _document_chars(shards: Sequence[ReadSamples], rule: HeldOutRule) -> Counter[tuple[int, str]] | None:
    """The length of each document by (shard, name) if documents must be split; None if whole ones are held out, which
    the first samples show. Reading stops at a very long document, so that training need not wait for its end."""
    chars: Counter[tuple[int, str]] = Counter()
    sides = set()
    for number, read in enumerate(shards):
        for sample, is_held, _ in _mark_documents([read], rule.excludes):
            sides.add(is_held)
            if len(sides) == 2 or sample.prompt:
                return None
            chars[number, sample.name] += len(sample.text)
            if chars[number, sample.name] > LONG_DOCUMENT_CHARS:
                del chars[number, sample.name]
                return chars
    return chars
