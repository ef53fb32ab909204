"""Interleaves the files of a large text.

Training begins with the start of a text that is not streamed, and validation searches only its first part. In the
order of the files, both would see few topics."""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice

from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.held_out_split import ReadSamples

LARGE_BYTES = 2**24
OPEN_SHARDS = 16
SLICE_CHARS = 2**18


def interleave_if_large(shards: Sequence[Shard]) -> list[ReadSamples]:
    """The readers of plain text to pass to `split_samples`."""
    if len(shards) > 1 and sum(shard.size for shard in shards) > LARGE_BYTES:
        return [lambda: _interleave(shards)]
    return [shard.samples for shard in shards]


def _interleave(shards: Sequence[Shard]) -> Iterator[Sample]:
    waiting = (shards[index].samples() for index in seeded_rng("interleaved").permutation(len(shards)))
    open_shards = deque(islice(waiting, OPEN_SHARDS))
    while open_shards:
        samples = open_shards.popleft()
        chars = 0
        for sample in samples:
            yield sample
            chars += len(sample.text)
            if chars >= SLICE_CHARS:
                open_shards.append(samples)
                break
        else:
            open_shards.extend(islice(waiting, 1))
