"""Cuts a streamed source into blocks, the units that peers divide among each other.

The layout follows from the sizes of the files, so all peers compute the same one without reading them. Files are cut
into sections (file_sections.py), and a bundle takes a random section from each region of the source. The n-th block of
a bundle has the n-th step of each of its sections. A block thus mixes text from all over the source, and a peer that
reads consecutive blocks reads each of those places sequentially.
"""

import bisect
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from swarm.data.base.sample import Sample, utf8_size
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.base.thread_map import thread_map
from swarm.data.sources.file_sections import Divisible, Section, Shard, release_memory

BLOCK_BYTES = 3 * 2**18
"""About 200,000 tokens, and less than a second of tokenizing"""
TEXT_BLOCK_FACTOR = 4
"""Blocks of plain text are this much larger. Neighboring text has one topic, and a peer that trains on a few topics for
hundreds of steps pulls the model towards them"""
USUAL_SECTIONS = 4096
LARGEST_SECTION_BYTES = 2**22
MOST_SECTIONS = 2**17
BUNDLE_SECTIONS = 16
FEWEST_SECTIONS = 8
"""However large they are, since each file may have a single topic"""
USUAL_BUNDLES = 32
"""Bundles of plain text get fewer sections until there are this many, so that each peer can have its own. A file of
tasks or chats often holds a single task, so those are always mixed widely"""
MOST_BUNDLE_SECTIONS = 64
"""This limit is for files so small that `BUNDLE_SECTIONS` of them do not fill a block"""
LARGEST_BUNDLE_BYTES = 2**29
"""Limits what a peer reads in vain when it enters a bundle of compressed files in the middle"""


class _Member(NamedTuple):
    shard: int
    section: Section
    size: int


class Block(NamedTuple):
    bundle: int
    step: int


class _PassOrder(NamedTuple):
    bundles: list[int]
    starts: list[int]
    """The number of each bundle's first block"""


class BlockLayout:
    """The blocks of a source and their order in each pass. Thread-safe.

    `key` seeds the shuffling. `is_sample`: only the first blocks will be read. Opens the largest file of each kind, and
    so raises NetworkError."""

    def __init__(self, shards: Sequence[Shard], *, key: str, is_text: bool, is_sample: bool = False) -> None:
        files = [shard.file for shard in shards if shard.file is not None]
        assert len(files) == len(shards), "only streamed sources have a layout"
        sections = _sections(files)
        block_bytes = BLOCK_BYTES * TEXT_BLOCK_FACTOR if is_text else BLOCK_BYTES
        self.shards = shards
        self.is_remote = any(file.is_remote for file in files)
        self.block_bytes = block_bytes
        self.file_sizes = [file.size for file in files]
        self.num_sections = len(sections)
        self.bundles = _bundles(sections, _bundle_width(sections, block_bytes, is_text, is_sample), key)
        self.steps = [max(1, round(_size(bundle) / block_bytes)) for bundle in self.bundles]
        self.num_blocks = sum(self.steps)
        self._key = key
        self._orders: dict[int, _PassOrder] = {}

    def block(self, pass_number: int, number: int) -> Block:
        order = self._order(pass_number)
        rank = bisect.bisect_right(order.starts, number) - 1
        return Block(order.bundles[rank], number - order.starts[rank])

    def bundle_starts(self, pass_number: int) -> list[int]:
        """The blocks at which reading can begin without skipping anything."""
        return self._order(pass_number).starts

    def share_of(self, block: Block) -> float:
        """The fraction of the source that a block holds."""
        return _size(self.bundles[block.bundle]) / self.steps[block.bundle] / max(1, sum(self.file_sizes))

    def is_costly_to_enter(self, block: Block) -> bool:
        """Whether a peer that begins at this block must first read past more than `LARGEST_BUNDLE_BYTES`."""
        return block.step * self.block_bytes > LARGEST_BUNDLE_BYTES

    def _order(self, pass_number: int) -> _PassOrder:
        orders = self._orders
        if pass_number not in orders:
            bundles = seeded_rng(self._key, pass_number).permutation(len(self.bundles)).tolist()
            order = _PassOrder(bundles, [0, *accumulate(self.steps[bundle] for bundle in bundles[:-1])])
            orders = self._orders = dict([*orders.items()][-1:]) | {pass_number: order}
        return orders[pass_number]


class BlockReader:
    """Reads blocks in any order, and keeps the files of the current bundle open. For one thread."""

    def __init__(self, layout: BlockLayout) -> None:
        self._layout = layout
        self._last: Block | None = None
        self._open: list[_OpenSection] = []

    def read(self, block: Block) -> list[Sample]:
        """Read the non-empty samples of a block. Raises the errors of the shards; the next call then opens them
        again."""
        last = self._last
        self._last = None
        if last is None or last.bundle != block.bundle or last.step >= block.step:
            self._open = [self._open_section(member, block) for member in self._layout.bundles[block.bundle]]
            if self._layout.is_remote and last is not None:
                release_memory(len(self._layout.shards))
        taken = thread_map(lambda one: list(one.take(block.step)), self._open, is_parallel=self._layout.is_remote)
        self._last = block
        return [sample for samples in taken for sample in samples if sample.text]

    def _open_section(self, member: _Member, block: Block) -> _OpenSection:
        read = self._layout.shards[member.shard].read_section
        assert read is not None
        section = member.section._replace(steps=self._layout.steps[block.bundle], first_step=block.step)
        return _OpenSection(lambda: read(section))


class _OpenSection:
    def __init__(self, read: Callable[[], Iterator[tuple[int, Sample]]]) -> None:
        self._read = read
        self._samples: Iterator[tuple[int, Sample]] | None = None
        self._next: tuple[int, Sample] | None = None

    def take(self, step: int) -> Iterator[Sample]:
        if self._samples is None:
            self._samples = self._read()
            self._next = next(self._samples, None)
        while self._next is not None and self._next[0] <= step:
            if self._next[0] == step:
                yield self._next[1]
            self._next = next(self._samples, None)


def sample_blocks(shards: Sequence[Shard]) -> Iterator[tuple[list[Sample], float]]:
    """Blocks from random places, the same on every machine, each with the share of the source that is read so far."""
    layout = BlockLayout(shards, key="sample", is_text=False, is_sample=True)
    reader = BlockReader(layout)
    share = 0.0
    for number in range(layout.num_blocks):
        block = layout.block(0, number)
        share += layout.share_of(block)
        yield reader.read(block), share


def sample_source(shards: Sequence[Shard]) -> tuple[list[Sample], float]:
    """Samples for estimates, from a random place in each region of a streamed source, and their share of its text."""
    starts = [0, *accumulate(shard.size for shard in shards)]
    total = starts[-1]
    budget = BUNDLE_SECTIONS * BLOCK_BYTES
    is_remote = any(shard.file is not None and shard.file.is_remote for shard in shards)
    if total <= budget and len(shards) <= BUNDLE_SECTIONS * MOST_BUNDLE_SECTIONS:
        whole = thread_map(lambda shard: list(shard.samples()), shards, is_parallel=is_remote)
        return [sample for samples in whole for sample in samples], 1.0
    count = min(max(BUNDLE_SECTIONS, budget * len(shards) // max(1, total)), MOST_BUNDLE_SECTIONS)
    places: defaultdict[int, list[float]] = defaultdict(list)
    for region, offset in enumerate(seeded_rng("estimate").rand(count if total else 0)):
        position = (region + offset) * total / count
        index = bisect.bisect_right(starts, position) - 1
        places[index].append((position - starts[index]) / shards[index].size)

    def read(index: int) -> tuple[list[Sample], float]:
        """Return the samples of a block, and how many samples of the source each of them stands for."""
        sample = shards[index].sample
        assert sample is not None
        samples, share = sample(places[index], BLOCK_BYTES)
        return samples, len(places[index]) * total / count / (share * shards[index].size)

    found = thread_map(read, list(places), is_parallel=is_remote)
    sizes = [(utf8_size(one.prompt + one.text), weight) for samples, weight in found for one in samples]
    estimate = sum(size * weight for size, weight in sizes)
    share = sum(size for size, _ in sizes) / estimate if estimate else 1.0
    return [sample for samples, _ in found for sample in samples], float(share)


def _sections(files: Sequence[Divisible]) -> list[_Member]:
    total = sum(file.size for file in files)
    usual = min(total / USUAL_SECTIONS, LARGEST_SECTION_BYTES)
    wanted = max(usual, BLOCK_BYTES / BUNDLE_SECTIONS, total / MOST_SECTIONS)
    largest = {file.kind: file for file in sorted(files, key=lambda file: file.size) if file.size > wanted}
    sizes = {kind: max(wanted, file.smallest_section()) for kind, file in largest.items()}
    sections = []
    for index, file in enumerate(files):
        count = max(1, round(file.size / sizes.get(file.kind, math.inf)))
        sections += [_Member(index, Section(number, count), file.size // count) for number in range(count)]
    return sections


def _bundle_width(sections: list[_Member], block_bytes: int, is_text: bool, is_sample: bool) -> float:
    mean_size = max(1.0, _size(sections) / len(sections))
    width: float = BUNDLE_SECTIONS
    if is_text:
        divided_files = sum(member.section.number == 1 for member in sections)
        width = min(width, max(divided_files, len(sections) / USUAL_BUNDLES))
    if not is_sample:
        width = min(width, LARGEST_BUNDLE_BYTES / mean_size)
    return min(max(width, FEWEST_SECTIONS, block_bytes / mean_size), MOST_BUNDLE_SECTIONS)


def _bundles(sections: list[_Member], width: float, key: str) -> list[list[_Member]]:
    """Neighboring sections go to different bundles. A plain shuffle would leave some bundles with few topics."""
    count = max(1, min(round(len(sections) / width), len(sections) // FEWEST_SECTIONS))
    bundles: list[list[_Member]] = [[] for _ in range(count)]
    rng = seeded_rng(key)
    for start in range(0, len(sections), count):
        for member, index in zip(sections[start : start + count], rng.permutation(count), strict=False):
            bundles[index].append(member)
    return bundles


def _size(sections: list[_Member]) -> int:
    return sum(section.size for section in sections)
