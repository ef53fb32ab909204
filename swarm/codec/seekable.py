"""A form of an encoded part from which any range can be decoded, for parts that stay at one peer.

On the wire, a part is a single zstandard frame (compress.py). Here, the same quantized bytes are in many small frames:

    blocks, fine blocks, bits (uint32 each) | offset of each frame, and of the end (uint32 each) | frames
"""

from __future__ import annotations

import errno
import itertools
import struct
import threading
from typing import NamedTuple

import numpy as np
import torch
import zstandard

from swarm.codec import compress, quantise
from swarm.host.blobs import Blob, LazyBytes

FRAME_BYTES = 16 * 1024
_HEADER = struct.Struct("<III")


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.decompress = zstandard.ZstdDecompressor().decompress


_per_thread = _PerThread()


class PartShape(NamedTuple):
    num_blocks: int
    num_fine: int
    bits: int

    @property
    def quantised_bytes(self) -> int:
        return quantise.encoded_bytes(self.num_fine, self.num_blocks - self.num_fine, self.bits)


def to_seekable(wire: bytes, shape: PartShape) -> bytes:
    """Raises BadMessage if `wire` has another size."""
    raw = memoryview(compress.from_wire(wire, *shape))
    compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
    frames = [compressor.compress(raw[start : start + FRAME_BYTES]) for start in range(0, len(raw), FRAME_BYTES)]
    offsets = np.cumsum([_HEADER.size + 4 * (len(frames) + 1), *map(len, frames)], dtype=np.uint32)
    return b"".join([_HEADER.pack(*shape), offsets.tobytes(), *frames])


class SeekablePart:
    """Reads what `to_seekable` has returned. All methods raise OSError if it was damaged since."""

    def __init__(self, blob: Blob) -> None:
        self._blob = blob
        try:
            self.shape = PartShape(*_HEADER.unpack(blob[: _HEADER.size]))
            count = -(-self.shape.quantised_bytes // FRAME_BYTES) + 1
            self._offsets = np.frombuffer(blob[_HEADER.size : _HEADER.size + 4 * count], np.uint32, count)
        except (struct.error, KeyError, ValueError):
            raise _damaged() from None
        self._unit = self._decompress(quantise.UNIT_BYTES, 0)  # every range needs it

    def decode(self, start: int, end: int) -> torch.Tensor:
        """See `quantise.dequantise_range`."""
        return quantise.dequantise_range(self._quantised(), start, end, *self.shape)

    def to_wire(self) -> bytes:
        """The original bytes, unless a version of zstandard that compresses differently has made them."""
        return compress.to_wire(self._quantised()[:], *self.shape)

    def _quantised(self) -> LazyBytes:
        return LazyBytes(self.shape.quantised_bytes, self._read)

    def _read(self, size: int, offset: int) -> bytes:
        return self._unit if (size, offset) == (len(self._unit), 0) else self._decompress(size, offset)

    def _decompress(self, size: int, offset: int) -> bytes:
        first, skipped = divmod(offset, FRAME_BYTES)
        edges = self._offsets[first : -(-(offset + size) // FRAME_BYTES) + 1].tolist()
        if not edges or edges != sorted(edges):
            raise _damaged()
        data = memoryview(self._blob[edges[0] : edges[-1]])
        decompress = _per_thread.decompress
        try:
            frames = [decompress(data[low - edges[0] : high - edges[0]]) for low, high in itertools.pairwise(edges)]
        except (zstandard.ZstdError, MemoryError):
            raise _damaged() from None
        return b"".join(frames)[skipped : skipped + size]


def _damaged() -> OSError:
    return OSError(errno.EIO, "a stored part of a round is damaged")
