"""The samples of a source that is not streamed: in memory or in a cache file, and in a new order for each pass."""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from swarm.data.base.sample import CHAT, Sample
from swarm.data.base.seeded_rng import seeded_rng, shuffled_numbers
from swarm.data.examples.few_shot import SampleGroup, group_samples
from swarm.data.examples.task_rows import draw_task_groups
from swarm.data.files.text_cache import CachedFile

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
        name = record[: record.index(0)]
        text = str(memoryview(record)[len(name) + 1 :], "utf-8")  # without further copies of a long row
        return Sample(name.removeprefix(_CHAT_MARK).decode(), text, CHAT if name.startswith(_CHAT_MARK) else "")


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


@dataclass(frozen=True)
class ReadSettings:
    """How a source is cut into blocks and groups. A group is a text, or a question after solved examples."""

    chunk_chars: int
    """The usual length of a block"""
    room_chars: int
    """The most characters in a group, which is about the length of a row"""
    shots: int
    """The largest number of solved examples in a group"""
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
        self._samples = samples
        self._order = shuffled_numbers(len(samples), rng)

    def __len__(self) -> int:
        return len(self._order)

    def __getitem__(self, index: int, /) -> SampleGroup:
        return SampleGroup((self._samples[int(self._order[index])],))


class ShuffledReader:
    """Reads samples that are in memory, or plain text in a file.

    `samples`: without those that are held out."""

    def __init__(self, samples: list[Sample] | SampleFile, *, key: str, settings: ReadSettings) -> None:
        self._samples = samples
        self._key = key
        self._settings = settings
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


class TextCopy(NamedTuple):
    """A long text that is being copied to a file. Until that is done, training reads its beginning."""

    prefix: list[Sample]
    whole: Future[SampleFile]

    def has_failed(self) -> bool:
        return self.whole.done() and self.whole.exception() is not None
