"""The values of an averaging round on the wire: quantized (codec/quantise.py), then compressed with zstandard.

Most of the quantized integers are small. Level 1 of zstandard gives these short codes and does little else: 2 bits per
value become 1.7 and 4 become 3.5, at 7 GB/s of fp32 per core, while quantizing runs at 1.4. Scales, fine blocks and
coarse blocks are compressed as separate zstandard blocks, with the two bytes of the scales apart, so that each has
codes that fit.

The compressed size depends on the values. Messages may have at most `max_size`, and plans use `usual_bytes`.
"""

import numpy as np
import torch
import zstandard

from swarm.codec import quantise
from swarm.codec.quantise import BLOCK_VALUES
from swarm.errors import BadMessage

ZSTD_FRAME_BYTES, ZSTD_BLOCK_BYTES = 64, 32 * 1024
"""Compression adds at most 64 bytes, and 3 bytes for each 32 KiB"""
USUAL_BITS = {1: 1.12, 2: 1.75, 3: 2.42, 4: 3.52, 8: 7.5}
"""The bits on the wire of a value in a coarse block, by the bits in the run config. They were measured on the demo"""
USUAL_FINE_BITS = {1: 3.0, 2: 3.0, 3: 3.0, 4: 5.5, 8: 5.5}
"""The same for a value in a fine block"""


def compress_values(values: torch.Tensor, num_fine: int, bits: int) -> bytes:
    """The bytes to send for fp32 `values` [num_blocks * 256]."""
    data = quantise.quantize_values(values, num_fine, bits)
    return to_wire(data, values.numel() // BLOCK_VALUES, num_fine, bits)


def compress_and_subtract(values: torch.Tensor, num_fine: int, bits: int) -> bytes:
    """The bytes to send. `values` become their quantization error."""
    data = quantise.quantize_and_subtract(values, num_fine, bits)
    return to_wire(data, values.numel() // BLOCK_VALUES, num_fine, bits)


def decompress_values(data: bytes, num_blocks: int, num_fine: int, bits: int) -> torch.Tensor:
    """Decompress a part. fp32 [num_blocks * 256]. Raises BadMessage if `data` does not hold that many blocks or has
    impossible values."""
    return quantise.dequantize_values(from_wire(data, num_blocks, num_fine, bits), num_blocks, num_fine, bits)


def max_size(num_fine: int, num_coarse: int, bits: int) -> int:
    """Upper limit for the compressed size of this many blocks."""
    size = quantise.encoded_bytes(num_fine, num_coarse, bits)
    return size if bits == 32 else size + ZSTD_FRAME_BYTES + size // ZSTD_BLOCK_BYTES * 3


def usual_bytes(num_fine: int, num_coarse: int, bits: int) -> int:
    """Approximate compressed size of this many blocks in a run, for plans and deadlines."""
    if bits == 32:
        return quantise.encoded_bytes(num_fine, num_coarse, bits)
    return round(BLOCK_VALUES / 8 * (num_fine * USUAL_FINE_BITS[bits] + num_coarse * USUAL_BITS[bits]))


def to_wire(data: bytes, num_blocks: int, num_fine: int, bits: int) -> bytes:
    """Compress quantized bytes."""
    if bits == 32:
        return data
    fine = quantise.UNIT_BYTES + num_blocks * quantise.SCALE_BYTES
    coarse = fine + num_fine * BLOCK_VALUES
    compressor = zstandard.ZstdCompressor(level=1).compressobj(size=len(data))
    compressed = []
    view = memoryview(data)
    for section in (_split_scale_bytes(data[:fine], num_blocks), view[fine:coarse], view[coarse:]):
        if section:
            compressed += [compressor.compress(section), compressor.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)]
    return b"".join([*compressed, compressor.flush()])


def from_wire(data: bytes, num_blocks: int, num_fine: int, bits: int) -> bytes:
    """Undo `to_wire`. Raises BadMessage unless the size is right, so that no message can fill this peer's memory."""
    size = quantise.encoded_bytes(num_fine, num_blocks - num_fine, bits)
    if bits == 32:
        if len(data) != size:
            raise BadMessage("an encoded part has the wrong size", why=f"{len(data)} bytes, expected {size}")
        return data
    try:
        if zstandard.frame_content_size(data) != size:
            raise BadMessage("an encoded part has the wrong size", why=f"expected {size} bytes")
        raw = zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError as error:
        raise BadMessage("an encoded part that cannot be unpacked", why=str(error)) from error
    header = quantise.UNIT_BYTES + num_blocks * quantise.SCALE_BYTES
    return _join_scale_bytes(raw[:header], num_blocks) + memoryview(raw)[header:]


def _split_scale_bytes(header: bytes, num_blocks: int) -> bytes:
    """Reorder the scales: first the low bytes of all, then the high bytes, which compress better apart."""
    scales = np.frombuffer(header, np.uint8, offset=quantise.UNIT_BYTES).reshape(num_blocks, quantise.SCALE_BYTES)
    return header[: quantise.UNIT_BYTES] + scales.T.tobytes()


def _join_scale_bytes(header: bytes, num_blocks: int) -> bytes:
    """Undo `_split_scale_bytes`."""
    scales = np.frombuffer(header, np.uint8, offset=quantise.UNIT_BYTES).reshape(quantise.SCALE_BYTES, num_blocks)
    return header[: quantise.UNIT_BYTES] + scales.T.tobytes()
