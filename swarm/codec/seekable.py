"""The forms in which a peer keeps the encoded parts of a round.

    EncodedPart     quantized bytes, from which any range can be decoded
    WirePart        as it travels: a single zstandard frame (compress.py), which must be decompressed as a whole
    CodedPart       as it travels if the run's codec is a plug-in, which decodes it as a whole
    SeekablePart    a result that stays on disk: the quantized bytes in many small frames

A seekable part consists of

    blocks, fine blocks, bits (uint32 each) | offset of each frame, and of the end (uint32 each) | frames
"""

import errno
import itertools
import struct
import threading
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
import zstandard

from swarm.codec import compress, quantise
from swarm.codec.quantise import BLOCK_VALUES
from swarm.host.blobs import Blob, LazyBytes

FRAME_BYTES = 16 * 1024
READ_AHEAD_VALUES = 3 * 2**19
_HEADER = struct.Struct("<III")
_FEW_MATCHES = zstandard.ZstdCompressionParameters.from_level(1, hash_log=6, min_match=7, write_checksum=1)
"""Apart from runs of zeros, quantized values repeat only by chance, and such matches cost time and bytes"""


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.decompress = zstandard.ZstdDecompressor().decompress


_per_thread = _PerThread()


class PartShape(NamedTuple):
    num_blocks: int
    num_fine: int
    bits: int

    @property
    def quantized_bytes(self) -> int:
        return quantise.encoded_bytes(self.num_fine, self.num_blocks - self.num_fine, self.bits)


class EncodedPart:
    def __init__(self, quantized: Blob, shape: PartShape) -> None:
        self.quantized = quantized
        self.shape = shape
        self._scales: torch.Tensor | None = None

    def open(self) -> EncodedPart:
        return self

    def stored(self, keep: Callable[[Blob], Blob]) -> EncodedPart:
        """A copy of the part whose bytes are where `keep` puts them."""
        return EncodedPart(keep(self.quantized), self.shape)

    def decode(self, start: int, end: int) -> torch.Tensor:
        """The values [start, end), which must be whole blocks. Raises BadMessage."""
        num_blocks, num_fine, bits = self.shape
        if bits == 32:
            return quantise.dequantize_values(self.quantized[4 * start : 4 * end], (end - start) // BLOCK_VALUES, 0, 32)
        if self._scales is None:
            self._scales = quantise.decode_scales(self.quantized, num_blocks)
        return quantise.dequantize_range(self.quantized, self._scales, start, end, num_fine, bits)

    def peaks(self) -> torch.Tensor:
        """The largest magnitude in each block; see `quantize.encoded_peaks`."""
        return quantise.encoded_peaks(self.quantized[:], *self.shape)


class WirePart(NamedTuple):
    wire: Blob
    shape: PartShape

    def open(self) -> EncodedPart:
        """Decompress the part. Raises BadMessage if it has another size."""
        if self.shape.bits == 32 and len(self.wire) == self.shape.quantized_bytes:  # it is not compressed
            return EncodedPart(self.wire, self.shape)
        return EncodedPart(compress.from_wire(self.wire[:], *self.shape), self.shape)

    def check(self) -> None:
        """Raise BadMessage unless all of the part can be decoded."""
        quantise.check_encoded(self.open().quantized[:], *self.shape)


class CodedPart(NamedTuple):
    wire: Blob
    shape: PartShape
    unpack: Callable[[bytes, PartShape], torch.Tensor]

    def open(self) -> EncodedPart:
        """Decode it to fp32. Raises BadMessage."""
        return EncodedPart(self.unpack(self.wire[:], self.shape).numpy().tobytes(), self.shape._replace(bits=32))


def to_seekable(wire: Blob, shape: PartShape) -> bytes:
    """Convert a part to the form in which any range can be decoded. Raises BadMessage if `wire` has another size."""
    raw = memoryview(compress.from_wire(wire[:], *shape))
    compressor = zstandard.ZstdCompressor(compression_params=_FEW_MATCHES)
    frames = [compressor.compress(raw[start : start + FRAME_BYTES]) for start in range(0, len(raw), FRAME_BYTES)]
    offsets = np.cumsum([_HEADER.size + 4 * (len(frames) + 1), *map(len, frames)], dtype=np.uint32)
    return b"".join([_HEADER.pack(*shape), offsets.tobytes(), *frames])


class SeekablePart:
    """Reads what `to_seekable` has returned. All methods raise OSError if it was damaged since."""

    def __init__(self, blob: Blob, name: str = "a stored part of a round") -> None:
        self._blob = blob
        self._name = name
        try:
            self.shape = PartShape(*_HEADER.unpack(blob[: _HEADER.size]))
            count = -(-self.shape.quantized_bytes // FRAME_BYTES) + 1
            self._offsets = np.frombuffer(blob[_HEADER.size : _HEADER.size + 4 * count], np.uint32, count)
        except struct.error, KeyError, ValueError:
            raise self._damaged() from None
        self._unit = self._decompress(quantise.UNIT_BYTES, 0)  # every range needs it
        self._ahead: tuple[int, int, EncodedPart | None] = 0, 0, None
        """A range of values, and its bytes until its end is read. It is replaced as a whole, since threads share it"""

    def open(self) -> SeekablePart:
        return self

    def decode(self, start: int, end: int) -> torch.Tensor:
        """Decode a range of values, as `EncodedPart.decode` does. A read that continues the last one reads ahead, since
        each has a high fixed cost."""
        first, last, excerpt = self._ahead
        if excerpt is None or not first <= start <= end <= last:
            ahead = READ_AHEAD_VALUES if start == last else 0
            first = start
            last = min(max(end, start + ahead), self.shape.num_blocks * BLOCK_VALUES)
            low = first // BLOCK_VALUES
            high = last // BLOCK_VALUES
            shape = PartShape(high - low, max(0, min(high, self.shape.num_fine) - low), self.shape.bits)
            excerpt = EncodedPart(quantise.excerpt(self._quantized(), low, high, *self.shape), shape)
        self._ahead = first, last, None if end == last else excerpt
        return excerpt.decode(start - first, end - first)

    def peaks(self) -> torch.Tensor:
        return quantise.encoded_peaks(self._quantized()[:], *self.shape)

    def to_wire(self) -> bytes:
        """The original bytes, unless a version of zstandard that compresses differently has made them."""
        return compress.to_wire(self._quantized()[:], *self.shape)

    def _quantized(self) -> LazyBytes:
        return LazyBytes(self.shape.quantized_bytes, self._read)

    def _read(self, size: int, offset: int) -> bytes:
        return self._unit if (size, offset) == (len(self._unit), 0) else self._decompress(size, offset)

    def _decompress(self, size: int, offset: int) -> bytes:
        first, skipped = divmod(offset, FRAME_BYTES)
        edges = self._offsets[first : -(-(offset + size) // FRAME_BYTES) + 1].tolist()
        if not edges or edges != sorted(edges):
            raise self._damaged()
        data = memoryview(self._blob[edges[0] : edges[-1]])
        decompress = _per_thread.decompress
        try:
            frames = [decompress(data[low - edges[0] : high - edges[0]]) for low, high in itertools.pairwise(edges)]
        except zstandard.ZstdError, MemoryError:
            raise self._damaged() from None
        return b"".join(frames)[skipped : skipped + size]

    def _damaged(self) -> OSError:
        return OSError(errno.EIO, f"{self._name} is damaged")


KeptPart = EncodedPart | WirePart | CodedPart | SeekablePart
