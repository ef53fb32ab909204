"""The training samples of a source as numbered blocks, which are the same at all peers that have that source."""

import hashlib
import math
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import Protocol

from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.base.thread_map import thread_map
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.sources.block_layout import BLOCK_BYTES, BlockLayout, BlockReader
from swarm.data.sources.file_sections import Shard
from swarm.data.stream.sample_reader import ReadSettings, SampleFile, ShuffledReader, TextCopy

COMPARED_SAMPLES = 256
"""This many samples of a cache file give its fingerprint and its approximate size"""
BYTES_AHEAD = 2**23
"""A fast GPU trains on this much text while the files of the next bundle are opened on the hub"""
LARGEST_SHARE_AHEAD = 1 / 64
"""Another peer may take the blocks that this one has loaded"""
BLOCK_TASKS = 16

TrainedPieces = Callable[[Iterable[Sample]], list[Sample]]
"""Returns what is trained on of some samples"""


class SampleBlocks(Protocol):
    num_blocks: int
    """The number of blocks in each pass"""
    content: object
    """Tells this text from others, whatever its files are called"""
    blocks_ahead: int
    """How many to load before they are needed"""

    def is_costly_to_enter(self, pass_number: int, number: int) -> bool:
        """Whether much has to be read in vain to begin at this block."""

    def entries(self, pass_number: int) -> Sequence[int]:
        """The blocks at which reading is cheapest to begin. Thread-safe."""

    def read(self, pass_number: int, number: int) -> list[SampleGroup]:
        """Read the samples of one block in a pass. Raises ConfigError and NetworkError."""

    def is_outdated(self) -> bool:
        """Whether these blocks have only the beginning of a text whose rest is ready by now. Raises the error
        that has stopped its preparation."""


class StreamedBlocks:
    """Reads each block from the files when it is needed."""

    def __init__(self, shards: Sequence[Shard], trained: TrainedPieces, *, key: str, settings: ReadSettings) -> None:
        first = next((sample for shard in shards for sample in shard.samples()), Sample("", ""))
        self._layout = BlockLayout(shards, key=key, is_text=first.kind == "text")
        self._reader = BlockReader(self._layout)
        self._trained = trained
        self._key = key
        self._settings = settings
        self.num_blocks = self._layout.num_blocks
        self.content: object = key, self._layout.file_sizes, first.prompt, first.text
        ahead = min(BYTES_AHEAD / self._layout.block_bytes, LARGEST_SHARE_AHEAD * self.num_blocks)
        self.blocks_ahead = math.ceil(ahead) if self._layout.is_remote else 1

    def is_costly_to_enter(self, pass_number: int, number: int) -> bool:
        return self._layout.is_costly_to_enter(self._layout.block(pass_number, number))

    def entries(self, pass_number: int) -> Sequence[int]:
        return self._layout.bundle_starts(pass_number)

    def read(self, pass_number: int, number: int) -> list[SampleGroup]:
        samples = self._reader.read(self._layout.block(pass_number, number))
        rng = seeded_rng(self._key, pass_number, number)
        return self._settings.groups(self._trained(samples), rng)

    def is_outdated(self) -> bool:
        return False


class TaskBlocks:
    """The blocks of streamed tasks that each have a file, as those of P3 do. A block reads a random place in each of a
    few files. These are drawn uniformly, whereas `StreamedBlocks` would read little else than the largest tasks."""

    def __init__(self, shards: Sequence[Shard], trained: TrainedPieces, *, key: str, settings: ReadSettings) -> None:
        self._shards = shards
        self._trained = trained
        self._key = key
        self._settings = settings
        self._is_remote = any(shard.file is not None and shard.file.is_remote for shard in shards)
        sizes = [shard.size for shard in shards]
        self.num_blocks = math.ceil(max(sum(sizes) / BLOCK_BYTES, len(shards) / BLOCK_TASKS))
        self.content: object = key, sizes
        self.blocks_ahead = 2 if self._is_remote else 1

    def is_costly_to_enter(self, pass_number: int, number: int) -> bool:
        return False

    def entries(self, pass_number: int) -> Sequence[int]:
        return range(self.num_blocks)

    def read(self, pass_number: int, number: int) -> list[SampleGroup]:
        rng = seeded_rng(self._key, pass_number, number)
        drawn = [(self._shards[index], rng.rand()) for index in rng.permutation(len(self._shards))[:BLOCK_TASKS]]
        found = thread_map(lambda one: self._read_place(*one), drawn, is_parallel=self._is_remote)
        return self._settings.groups([sample for samples in found for sample in samples], rng)

    def is_outdated(self) -> bool:
        return False

    def _read_place(self, shard: Shard, place: float) -> list[Sample]:
        assert shard.sample is not None
        samples, _ = shard.sample([place], BLOCK_BYTES // BLOCK_TASKS)
        return self._trained(sample for sample in samples if sample.text)


class ShuffledBlocks:
    """Samples in memory or in a cache file. Each pass shuffles all of them."""

    def __init__(self, text: list[Sample] | SampleFile | TextCopy, *, key: str, settings: ReadSettings) -> None:
        self._rest: Future[SampleFile] | None = None
        if isinstance(text, TextCopy):
            self._rest = None if text.whole.done() else text.whole
            text = text.whole.result() if self._rest is None else text.prefix
        self._reader = ShuffledReader(text, key=key, settings=settings)
        digest = hashlib.sha256()
        chars = 0
        stride = math.ceil(len(text) / COMPARED_SAMPLES) if isinstance(text, SampleFile) else 1
        for index in range(0, len(text), stride):
            sample = text[index]
            digest.update((sample.prompt + sample.text).encode(errors="replace"))
            chars += stride * (len(sample.prompt) + len(sample.text))
        self.num_blocks = min(len(text), math.ceil(chars / settings.chunk_chars))
        self.content: object = key, len(text), digest.digest()
        self.blocks_ahead = 1

    def is_costly_to_enter(self, pass_number: int, number: int) -> bool:
        return False

    def entries(self, pass_number: int) -> Sequence[int]:
        return range(self.num_blocks)

    def read(self, pass_number: int, number: int) -> list[SampleGroup]:
        groups = self._reader.groups_of(pass_number)
        return [groups[index] for index in range(number, len(groups), self.num_blocks)]

    def is_outdated(self) -> bool:
        return self._rest is not None and self._rest.done() and self._rest.result() is not None
