"""The order in which one peer reads the samples of one source, in chunks.

A cursor says where a chunk begins. What the chunk holds follows from the cursor, the key (run, peer, source, phase)
and the files alone. So a checkpoint needs to keep only the cursor, and peers, whose keys differ, read different data
without coordination. Peers that divide a source read it in blocks instead (sample_blocks.py).

ShuffledReader    samples that can be read in any order, in a new random one for each pass
StreamingReader   a few shards at a time, in a random order for each pass. Each shard is read from a random row to its
                  end, then from its beginning to that row. Samples are shuffled within a chunk only, so a sorted file
                  stays roughly sorted
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np

from swarm.data.base.sample import CHAT, Sample
from swarm.data.base.seeded_rng import seeded_rng, shuffled_numbers
from swarm.data.examples.few_shot import SampleGroup, group_samples
from swarm.data.examples.task_rows import draw_task_groups
from swarm.data.files.text_cache import CachedFile
from swarm.data.sources.file_sections import FIRST_ROWS, Shard
from swarm.data.sources.held_out_split import HeldOutRule

_CHAT_MARK = b"\xff"
"""Begins the record of a chat. No UTF-8 text has this byte."""
_NUMBER = 8


class SampleFile:
    """Random access to documents or chats in a file. The file has NAME 0 TEXT of each, then the
    offset at which each ends, then their number, both as uint64."""

    def __init__(self, path: Path) -> None:
        self._file = CachedFile(path)
        size = self._file.size
        count = int.from_bytes(self._file.read(size - _NUMBER, size), "little")
        self._ends = np.frombuffer(self._file.read(size - _NUMBER * (count + 1), size - _NUMBER), dtype="<u8")

    def __len__(self) -> int:
        return len(self._ends)

    def __getitem__(self, index: int, /) -> Sample:
        start = int(self._ends[index - 1]) if index else 0
        record = self._file.read(start, int(self._ends[index]))
        name, _, text = record.removeprefix(_CHAT_MARK).decode().partition("\0")
        return Sample(name, text, CHAT if record.startswith(_CHAT_MARK) else "")


def encode_samples(samples: Iterable[Sample]) -> Iterator[bytes]:
    """The content of a `SampleFile` with these documents and chats."""
    ends, end = array("Q"), 0
    for sample in samples:
        mark = _CHAT_MARK if sample.prompt else b""
        yield (record := mark + f"{sample.name}\0{sample.text}".encode())
        end += len(record)
        ends.append(end)
    ends.append(len(ends))
    yield np.array(ends, dtype="<u8").tobytes()


class ChunkCursor(NamedTuple):
    pass_number: int = 0
    """Number of completed epochs"""
    shard: int = 0
    """streamed: the first of the open shards, in the order of the pass"""
    row: int = 0
    """shuffled: number of groups of this pass that were read; streamed: number of rows read of each open shard"""


class SampleReader(Protocol):
    def read(self, cursor: ChunkCursor) -> tuple[list[SampleGroup], ChunkCursor]:
        """The chunk at `cursor`, and the cursor after it. A chunk can be empty at the end of a pass."""


@dataclass(frozen=True)
class ReadSettings:
    """How a source is cut into chunks and groups. A group is a text, or a question after solved examples."""

    chunk_chars: int
    """a chunk ends with the group that reaches this length"""
    room_chars: int
    """longest group, in characters: about the length of a row"""
    shots: int
    """largest number of solved examples in a group"""
    open_shards: int = 4
    """streamed: number of shards that are read at a time, one row of each in turn"""
    window_rows: int = 2**62
    """Streamed: rows read from a shard per epoch, if there are more shards than `open_shards`. Each shard of a task set
    is one task, so visiting many tasks, with other rows in the next epoch, is better than exhausting a few"""
    fill_rows: bool = False
    classification_share: float = 0.0
    """Both are keys of the source"""

    def groups(self, samples: Sequence[Sample], rng: np.random.RandomState) -> list[SampleGroup]:
        """The groups to train on, in random order."""
        if self.fill_rows:
            share = self.classification_share
            return draw_task_groups(samples, rng, room_chars=self.room_chars, classification_share=share)
        return group_samples(samples, rng, shots=self.shots, room_chars=self.room_chars)


class ShuffledTexts:
    """The groups that `group_samples` would make of plain text or chats, computed without reading them."""

    def __init__(self, samples: SampleFile, rng: np.random.RandomState) -> None:
        self._samples, self._order = samples, shuffled_numbers(len(samples), rng)

    def __len__(self) -> int:
        return len(self._order)

    def __getitem__(self, index: int, /) -> SampleGroup:
        return SampleGroup((self._samples[int(self._order[index])],))


class ShuffledReader:
    """Reads samples that are in memory, or plain text in a file."""

    def __init__(self, samples: list[Sample] | SampleFile, *, key: str, settings: ReadSettings) -> None:
        """`samples`: without those that are held out."""
        self._samples, self._key, self._settings = samples, key, settings
        self._pass = -1
        self._groups: list[SampleGroup] | ShuffledTexts = []

    def groups_of(self, pass_number: int) -> list[SampleGroup] | ShuffledTexts:
        if pass_number != self._pass:
            rng = seeded_rng(self._key, pass_number)
            if isinstance(self._samples, SampleFile):
                self._groups = ShuffledTexts(self._samples, rng)
            else:
                self._groups = self._settings.groups(self._samples, rng)
            self._pass = pass_number
        return self._groups

    def read(self, cursor: ChunkCursor) -> tuple[list[SampleGroup], ChunkCursor]:
        groups = self.groups_of(cursor.pass_number)
        found: list[SampleGroup] = []
        end, chars = cursor.row, 0
        while end < len(groups) and chars < self._settings.chunk_chars:
            found.append(groups[end])
            chars += group_chars(found[-1])
            end += 1
        is_over = end >= len(groups)
        return found, ChunkCursor(cursor.pass_number + 1) if is_over else ChunkCursor(cursor.pass_number, 0, end)


class StreamingReader:
    """Reads shards that are larger than memory, or that come from the hub, in runs before format 6."""

    def __init__(self, shards: Sequence[Shard], rule: HeldOutRule, *, key: str, settings: ReadSettings) -> None:
        self._shards, self._rule, self._key, self._settings = shards, rule, key, settings
        self._at: ChunkCursor | None = None
        """the position that the open shards have reached; None: they must be opened again"""
        self._open: list[Iterator[Sample]] = []

    def read(self, cursor: ChunkCursor) -> tuple[list[SampleGroup], ChunkCursor]:
        """Raises the errors of the shards. The next call opens them again."""
        settings = self._settings
        if cursor != self._at:
            self._open = self._opened(cursor)
        self._at = None  # until the chunk is complete
        samples: list[Sample] = []
        row, chars = cursor.row, 0
        end = settings.window_rows if len(self._shards) > settings.open_shards else cursor.row + 2**62
        while self._open and chars < settings.chunk_chars and row < end:
            row += 1
            for shard in list(self._open):
                sample = next(shard, None)
                if sample is None:
                    self._open.remove(shard)
                elif sample.text and not self._rule.excludes(sample):
                    samples.append(sample)
                    chars += len(sample.prompt) + len(sample.text)
        if self._open and row < end:
            after = ChunkCursor(cursor.pass_number, cursor.shard, row)
            self._at = after
        elif cursor.shard + settings.open_shards < len(self._shards):
            after = ChunkCursor(cursor.pass_number, cursor.shard + settings.open_shards)
        else:
            after = ChunkCursor(cursor.pass_number + 1)
        rng = seeded_rng(self._key, *cursor)
        return settings.groups(samples, rng), after

    def _opened(self, cursor: ChunkCursor) -> list[Iterator[Sample]]:
        rng = seeded_rng(self._key, cursor.pass_number)
        order, starts = rng.permutation(len(self._shards)), rng.randint(FIRST_ROWS, size=len(self._shards))
        chosen = order[cursor.shard : cursor.shard + self._settings.open_shards]
        drawn = [(self._shards[index], int(starts[index])) for index in chosen]
        return [_rotated(shard, start % shard.first_rows, cursor.row) for shard, start in drawn]


def group_chars(group: SampleGroup) -> int:
    return sum(len(sample.prompt) + len(sample.text) for sample in group.samples)


def _rotated(shard: Shard, start: int, done: int) -> Iterator[Sample]:
    """The samples of a shard from number `start` to the end and then from the beginning to `start`, without the first
    `done` of them. In a shard with fewer samples, `start` counts on from its beginning (modulo its length)."""
    position = start + done
    passed, samples = _skip(shard, position)
    if passed < position:  # the end was reached, so `passed` is the length
        if not passed:
            return
        start %= passed
        position = start + done
        if position >= passed:
            position -= passed
            yield from islice(_skip(shard, position)[1], max(0, start - position))
            return
        _, samples = _skip(shard, position)
    yield from samples
    yield from islice(shard.samples(), start)


def _skip(shard: Shard, count: int) -> tuple[int, Iterator[Sample]]:
    """(how many samples were skipped, the others): `count`, unless there are fewer."""
    passed, samples = (0, shard.samples()) if shard.samples_near is None else shard.samples_near(count)
    return passed + sum(1 for _ in islice(samples, count - passed)), samples


class TextCopy(NamedTuple):
    """A long text that is being copied to a file. Until that is done, training reads its beginning."""

    prefix: list[Sample]
    whole: Future[SampleFile]

    def has_failed(self) -> bool:
        return self.whole.done() and self.whole.exception() is not None


class PartialTextReader:
    """Cursors of the prefix have a `shard` over 0. An empty chunk leads there from the first cursor, and another one
    back, so that each chunk follows from its cursor."""

    def __init__(self, text: TextCopy, *, key: str, settings: ReadSettings) -> None:
        self._prefix = ShuffledReader(text.prefix, key=f"{key}/opening", settings=settings)
        self._rows = len(text.prefix) + 1
        self._whole, self._key, self._settings = text.whole, key, settings
        self._reader: ShuffledReader | None = None

    def read(self, cursor: ChunkCursor) -> tuple[list[SampleGroup], ChunkCursor]:
        """Raises the error that stopped the copy."""
        if cursor.shard and self._whole.done():
            return [], ChunkCursor()
        if cursor.shard:
            number, row = divmod(cursor.shard - 1, self._rows)
            found, after = self._prefix.read(ChunkCursor(number, 0, row))
            return found, ChunkCursor(0, 1 + after.pass_number * self._rows + after.row)
        if cursor == ChunkCursor() and not self._whole.done():
            return [], ChunkCursor(0, 1)
        if self._reader is None:
            self._reader = ShuffledReader(self._whole.result(), key=self._key, settings=self._settings)
        return self._reader.read(cursor)
