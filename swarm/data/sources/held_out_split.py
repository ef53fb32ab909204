"""Splits text into a training set and a held-out set, on which no peer trains.

The split depends only on the SHA-256 of a document's name, so all peers agree on it without communication, regardless
of which files they have and in which order."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from swarm.config import DataConfig, SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.shards import Shard, find_shards
from swarm.errors import ConfigError, NetworkError

if TYPE_CHECKING:
    from datasets import Dataset

HELD_OUT_PIECES, SHORTEST_PIECE_CHARS = 32, 500
"""The most pieces that are held out of a split document, and their minimum length."""
LONG_DOCUMENT_CHARS = 2**26
"""Longer documents have more pieces instead of larger ones."""


class SplitSample(NamedTuple):
    sample: Sample
    is_held_out: bool
    is_first: bool
    """Whether it starts a document or a document's held-out part. The parts of a long document are consecutive."""


class HeldOutShard(Shard):
    """A shard whose samples are all held out."""


def load_documents(
    data: DataConfig | None, *, cache: Path | None = None, files: LocalFiles | None = None,
    warn: Callable[[str], None] = lambda text: None,
) -> tuple[Dataset, Dataset]:
    """(train, held_out), map-style, in memory, columns `name` and `text`; empty documents are left out.

    The arguments are those of `find_documents`; raises its errors and those of `split_documents`."""
    from datasets import Dataset, Features, Value

    # large_string: a column of more than 2 GB does not fit Arrow's 32-bit offsets
    features = Features({"name": Value("string"), "text": Value("large_string")})
    sides: tuple[list[list[str]], list[list[str]]] = ([], [])
    for sample, is_held, is_first in split_documents(find_documents(data, cache=cache, files=files, warn=warn), data):
        if is_first:
            sides[is_held].append([sample.name])
        sides[is_held][-1].append(sample.text)
    train, held_out = (
        Dataset.from_dict(
            {"name": [name for name, *_ in side], "text": ["".join(parts) for _, *parts in side]}, features=features
        )
        for side in sides
    )
    return train, held_out


def find_documents(
    data: DataConfig | None, *, cache: Path | None = None, files: LocalFiles | None = None,
    warn: Callable[[str], None] = lambda text: None,
) -> list[Shard]:
    """The shards of a run with `data`, without reading them. For a shared text, only the held-out part.

    `cache`: folder for hub downloads (default: Hugging Face's own). `files`: the local files that may be read (default:
    all). `warn` receives a message about what is skipped. Raises ConfigError if the text does not exist."""
    if data is None:
        raise ConfigError(
            "this run has several sources, and no one text", why="it has `sources` instead of `data`",
            do="use a run with `data` here",
        )
    if isinstance(files, SharedFiles) and files.is_shared("data"):
        return [HeldOutShard("held out", functools.partial(files.held_out, "data"))]
    with _hub_errors(data):
        source = SourceConfig(**dataclasses.asdict(data))
        return find_shards(source, cache=cache, patterns_together=True, files=files, warn=warn)


def split_documents(shards: Sequence[Shard], data: DataConfig | None) -> Iterator[SplitSample]:
    """The documents that `find_documents` found, one after the other.

    Raises ConfigError for text that cannot be read, a missing `text_field`, no text at all, or too little to split."""
    assert data is not None
    if shards and isinstance(shards[0], HeldOutShard):
        yield from (SplitSample(sample, is_held_out=True, is_first=True) for sample in shards[0].samples())
        return
    sides = set()
    with _hub_errors(data):
        for found in split_samples([shard.samples for shard in shards], held_out_percent=data.held_out_percent):
            sides.add(found.is_held_out)
            yield found
    if not sides:
        raise ConfigError("the data holds no text", why="every document is empty", do="check `data` in the run config")
    if sides == {True}:
        raise ConfigError(
            "the data is too short to hold some of it out", why="no document has two characters", do="use more text"
        )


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


@contextlib.contextmanager
def _hub_errors(data: DataConfig) -> Iterator[None]:
    try:
        yield
    except NetworkError as error:
        raise ConfigError(
            f"cannot load the data set {data.hub!r} from the hub", why=error.why or error.what,
            do=error.do or "check the internet connection",
        ) from None
