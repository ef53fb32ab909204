"""Flat fp32 vectors that are read or computed by range, so that a large one is never in memory as a whole.

A `Vector` is a tensor or a `LazyVector`. For both, `vector[start:end]` is a tensor, which the caller must not modify.
Files are read rather than mapped, because mapped pages count toward a process's memory.
"""

import bisect
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from swarm.codec.quantise import BLOCK_VALUES, QuantizedVector
from swarm.codec.seekable import EncodedPart, KeptPart, PartShape
from swarm.host.blobs import Blob
from swarm.host.hardware import averaging_memory

WINDOW_VALUES = 3 * 2**16
"""Values that are processed together. A window consists of whole blocks, and of whole chunks of a state. It is
below `malloc.LARGE_BYTES`, because clearing new pages would take several times as long as the arithmetic"""
LONG_READ_WINDOWS = 16
"""The windows that are read together where a read has a high fixed cost"""
ANY_WINDOWS = 2**20
"""For a vector that reads any range at once, so that nothing is copied from window to window"""
SMALL_VALUES = averaging_memory.SMALL_VALUES
"""Up to this many values are read at once and kept, instead of being read again by each pass"""


@dataclass(frozen=True, eq=False)
class LazyVector:
    length: int
    read: Callable[[int, int], Tensor]
    """Returns the values [start, end), which are whole blocks within `windows_at_once` windows. It may raise OSError"""
    windows_at_once: int = field(default=1, kw_only=True)
    parts: Sequence[KeptPart] = field(default=(), kw_only=True)
    """The encoded form of the values, if they have one"""

    def numel(self) -> int:
        return self.length

    @property
    def nbytes(self) -> int:
        return 4 * self.length

    def __getitem__(self, span: slice) -> Tensor:
        start, end, _ = span.indices(self.length)
        first = start - start % BLOCK_VALUES
        last = min(self.length, end + -end % BLOCK_VALUES)
        spans = list(windows(last, first, self.windows_at_once))
        if len(spans) == 1:
            values = self.read(first, last)
        else:
            values = torch.empty(last - first)
            for low, high in spans:
                values[low - first : high - first] = self.read(low, high)
        return values if (start, end) == (first, last) else values[start - first : end - first]


Vector = Tensor | LazyVector


def windows(end: int, start: int = 0, at_once: int = 1) -> Iterator[tuple[int, int]]:
    """Divide the range [start, end) at the multiples of `at_once` windows."""
    length = at_once * WINDOW_VALUES
    while start < end:
        stop = min(end, start - start % length + length)
        yield start, stop
        start = stop


def zeros(numel: int) -> LazyVector:
    return LazyVector(numel, lambda start, end: torch.zeros(end - start))


def scaled(vector: Vector, factor: float) -> LazyVector:
    return LazyVector(vector.numel(), lambda start, end: vector[start:end] * factor)


def difference(first: Vector, second: Vector) -> LazyVector:
    return LazyVector(first.numel(), lambda start, end: first[start:end] - second[start:end])


def stored(blob: Blob, offset: int, numel: int, dtype: torch.dtype = torch.float32) -> LazyVector:
    """The vector whose values begin `offset` bytes into `blob`."""

    def read(start: int, end: int) -> Tensor:
        data = blob[offset + start * dtype.itemsize : offset + end * dtype.itemsize]
        return torch.frombuffer(bytearray(data), dtype=dtype).float()

    return LazyVector(numel, read)


def decoded(parts: Sequence[KeptPart]) -> LazyVector:
    """The values of consecutive parts, of which one at a time is open. Each read returns a new tensor, which the caller
    may modify."""
    edges = [0, *itertools.accumulate(part.shape.num_blocks * BLOCK_VALUES for part in parts)]
    opened = functools.lru_cache(maxsize=1)(lambda index: parts[index].open())

    def read(start: int, end: int) -> Tensor:
        pieces = [
            opened(index).decode(max(0, start - edges[index]), min(end, edges[index + 1]) - edges[index])
            for index in range(bisect.bisect_right(edges, start) - 1, bisect.bisect_left(edges, end))
        ]
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)

    return LazyVector(edges[-1], read, parts=parts)


def dequantized(vector: QuantizedVector) -> LazyVector:
    return decoded([EncodedPart(vector.data, PartShape(vector.numel // BLOCK_VALUES, 0, 8))])


def buffered(vector: LazyVector) -> LazyVector:
    """A vector with the same values, which keeps the windows that were last read together in memory."""
    length = vector.windows_at_once * WINDOW_VALUES
    values_at = functools.lru_cache(maxsize=1)(lambda first: vector[first : first + length])

    def read(start: int, end: int) -> Tensor:
        first = start - start % length
        return values_at(first)[start - first : end - first]

    return replace(vector, read=read)


def bytes_of(values: Tensor) -> memoryview:
    return values.contiguous().view(torch.uint8).numpy().data
