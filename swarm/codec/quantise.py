"""Quantizes values for the wire, in averaging and in the pipeline: 1 to 4 or 8 bits per value in blocks of 256 with an
fp16 scale each, or plain fp32.

    encoded part = unit (fp32) | scale of each block (fp16, times unit) | fine blocks, 8 bits | the rest (packing.py)

1 bit is stored as 2 bits, of which compression leaves about one (codec/compress.py), since most values become zero.

`unit` is the largest scale of the part. So the fp16 scales lie in -1..1 however small the values are: fine-tuning moves
weights by 1e-5, where a plain fp16 scale has lost its precision. A value becomes its scale times the nearest integer in
range; with 1 bit, zero is preferred a little. A scale has the sign of its block's largest value. So that value is
on the side with one more integer (2 bits: -1..2), and zero stays exactly zero.

The rounding of an fp16 scale, by up to 2^-11, shifts a block's largest value by up to 0.06 of a quantum. Scales under
2^-14 of the unit are coarser, and blocks under 2^-25 of it become zero (with 1 to 3 bits, scales are rounded by up to
an eighth, and blocks under 2^-17 become zero). The sender adds all of these errors to its next values (error feedback).

Values are dense. At equal bytes, small models learn no more from sparse signs (SparseLoCo) than from 1 bit, and sending
only the changed bfloat16 weights (PULSELoCo) is no smaller.

Decoding uses the same elementary operations everywhere, one conversion from int to float and one rounded
multiplication, so all peers get the same bits (I1).

On a GPU the values are quantized and packed there, and only bytes are copied to main memory. `scripts/bench.py codec`
measures the speed.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np
import torch

from swarm.codec.compiled import arithmetic_for
from swarm.codec.packing import EIGHT, FOUR, TWO, Width
from swarm.codec.transfer import to_device, to_host
from swarm.errors import BadMessage, PeerRefused
from swarm.host.blobs import Blob

assert sys.byteorder == "little", "the wire format is little-endian; a big-endian machine would need swaps here"

CPU_DEVICE = torch.device("cpu")
BLOCK_VALUES = 256
"""The number of values that share a scale"""


@dataclass(frozen=True)
class Rounding:
    """How the values of a block become integers."""

    width: Width
    reach: float
    """The scale is at least the largest absolute value of the block divided by this"""
    spread: float = 0.0
    """The scale is also at least the mean absolute value times this, but no more than the largest one"""
    dead_zone: float = 0.0
    """This many quanta are subtracted from the absolute value before rounding, since more zeros compress better"""


FINE = {bits: Rounding(EIGHT, 16.0 if bits < 4 else 127.0) for bits in (1, 2, 3, 4, 8)}
"""The rounding of fine blocks, by the bits in the run config"""
COARSE = {
    1: Rounding(TWO, 2.5, spread=2.5, dead_zone=0.1),
    2: Rounding(TWO, 2.5),
    3: Rounding(FOUR, 3.5),
    4: Rounding(FOUR, 8.0),
    8: Rounding(EIGHT, 127.0),
}
"""Bits -> rounding of coarse blocks. These alternatives were measured for 2 bits: the norm of the error feedback after
24 rounds, over that of one contribution, for values of a normal distribution, of Student's t (3 degrees of freedom),
for 5 % of values that are not zero, and for pseudo-gradients of the demo (one fragment, 9 rounds):

    -1..2, reach 2.5                    0.51  0.97  0.46  0.28
    -1..2, reach 2                      0.53  0.97  0.35  0.30
    no zero (0.5 and 1.5), reach 3      0.53  1.27  1.27  0.27
    0.5 and 1.5 times root mean square  1.00  3.27  4.84  0.29   and grows with each round, as clipped values return
    -1..1, reach 1                      1.26  1.90  0.64  0.82
"""
STRIDE_BLOCKS, GPU_STRIDE_BLOCKS = 2048, 2**16
"""The number of blocks that are processed together (see `_stride_blocks`)"""
MAX_MAGNITUDE = 1e30
"""The limit on a unit and on an fp32 value, so that sums of received values stay finite"""
SHORT_SCALES = (1, 2, 3)
"""With these bits, scales are rounded to 2 binary places. Then one of their two bytes is zero, and an error of up to an
eighth hardly matters with this few quantization levels"""
UNIT_BYTES = 4
SCALE_BYTES = 2


class ValuesNotFinite(PeerRefused):
    """Values cannot be encoded because one of them is NaN, infinite or far too large."""


def encoded_bytes(num_fine: int, num_coarse: int, bits: int) -> int:
    """Exact size of an encoded part with this many fine and coarse blocks."""
    if bits == 32:
        return (num_fine + num_coarse) * BLOCK_VALUES * 4
    coarse = BLOCK_VALUES // COARSE[bits].width.per_byte
    return UNIT_BYTES + (num_fine + num_coarse) * SCALE_BYTES + num_fine * BLOCK_VALUES + num_coarse * coarse


def quantize_values(values: torch.Tensor, num_fine: int, bits: int) -> bytes:
    """Encode fp32 `values` [num_blocks * 256] on their device. The first `num_fine` blocks keep 8 bits.

    Raises ValuesNotFinite if a value is not finite or far too large: this peer has nothing to contribute then, and the
    others continue without it.
    """
    return _encode(values.contiguous(), num_fine, bits, subtracts=False)


def quantize_and_subtract(values: torch.Tensor, num_fine: int, bits: int) -> bytes:
    """Encode contiguous `values`, and replace them by what the receiver will miss: their quantization error."""
    data = _encode(values, num_fine, bits, subtracts=True)
    if bits == 32:
        values.zero_()
    return data


def check_encoded(data: bytes, num_blocks: int, num_fine: int, bits: int) -> None:
    """Validate an encoded part. Raises BadMessage if the size is wrong, if a scale is not finite or larger than the
    unit, or if an fp32 value is not finite or too large. So all values are bounded."""
    _check_size(data, num_blocks, num_fine, bits)
    if bits < 32:
        decode_scales(data, num_blocks)
    elif not np.abs(np.frombuffer(data, np.float32)).max(initial=0) < MAX_MAGNITUDE:  # true for NaN too
        raise BadMessage("an encoded part with values that are not finite")


def dequantize_values(
    data: bytes, num_blocks: int, num_fine: int, bits: int, *, device: torch.device = CPU_DEVICE
) -> torch.Tensor:
    """The fp32 values [num_blocks * 256] of an encoded part, decoded on `device`. Raises as `check_encoded` does."""
    _check_size(data, num_blocks, num_fine, bits)
    if num_blocks == 0:
        return torch.zeros(0, device=device)
    if bits == 32:
        check_encoded(data, num_blocks, num_fine, bits)
        return to_device(torch.frombuffer(bytearray(data), dtype=torch.float32), device)
    values = torch.empty(num_blocks, BLOCK_VALUES, device=device)
    scales = to_device(decode_scales(data, num_blocks), device)
    body = memoryview(data)[UNIT_BYTES + num_blocks * SCALE_BYTES :]
    for span, place, rounding in _strides(num_blocks, num_fine, bits, device):
        arithmetic_for(values).unpack(body[place], scales[span], rounding.width, values[span])
    return values.view(-1)


def dequantize_range(data: Blob, scales: torch.Tensor, start: int, end: int, num_fine: int, bits: int) -> torch.Tensor:
    """The values [start, end) of `dequantize_values`, which must be whole blocks, for fewer than 32 bits. It reads only
    their bytes. `scales`: `decode_scales` of the part."""
    first = start // BLOCK_VALUES
    last = end // BLOCK_VALUES
    values = torch.empty(last - first, BLOCK_VALUES)
    unpack = arithmetic_for(values).unpack
    edge = min(max(first, num_fine), last)
    for low, high, rounding in ((first, edge, FINE[bits]), (edge, last, COARSE[bits])):
        if low < high:
            packed = data[_offset_of(low, len(scales), num_fine, bits) : _offset_of(high, len(scales), num_fine, bits)]
            unpack(memoryview(packed), scales[low:high], rounding.width, values[low - first : high - first])
    return values.view(-1)


def excerpt(data: Blob, first: int, last: int, num_blocks: int, num_fine: int, bits: int) -> bytes:
    """The blocks [first, last) of an encoded part, as an encoded part."""
    if bits == 32:
        return data[4 * BLOCK_VALUES * first : 4 * BLOCK_VALUES * last]
    scales = data[UNIT_BYTES + first * SCALE_BYTES : UNIT_BYTES + last * SCALE_BYTES]
    packed = data[_offset_of(first, num_blocks, num_fine, bits) : _offset_of(last, num_blocks, num_fine, bits)]
    return b"".join((data[:UNIT_BYTES], scales, packed))


def _offset_of(block: int, num_blocks: int, num_fine: int, bits: int) -> int:
    fine = min(block, num_fine)
    return encoded_bytes(fine, block - fine, bits) + (num_blocks - block) * SCALE_BYTES


def encoded_peaks(data: bytes, num_blocks: int, num_fine: int, bits: int) -> torch.Tensor:
    """The largest magnitude in each block of `dequantize_values`, without decoding the values. Raises as that does."""
    if bits == 32:
        return dequantize_values(data, num_blocks, num_fine, bits).view(-1, BLOCK_VALUES).abs_().amax(dim=1)
    _check_size(data, num_blocks, num_fine, bits)
    peaks = decode_scales(data, num_blocks).abs_()
    body = memoryview(data)[UNIT_BYTES + num_blocks * SCALE_BYTES :]
    for span, place, rounding in _strides(num_blocks, num_fine, bits, CPU_DEVICE):
        peaks[span].mul_(arithmetic_for(peaks).largest_codes(body[place], span.stop - span.start, rounding.width))
    return peaks


def _check_size(data: bytes, num_blocks: int, num_fine: int, bits: int) -> None:
    wanted = encoded_bytes(num_fine, num_blocks - num_fine, bits)
    if len(data) != wanted:
        raise BadMessage("an encoded part has the wrong size", why=f"{len(data)} bytes, expected {wanted}")


def decode_scales(data: Blob, num_blocks: int) -> torch.Tensor:
    """The scale of each block. Raises BadMessage."""
    header = data[: UNIT_BYTES + num_blocks * SCALE_BYTES]
    unit = np.frombuffer(header, np.float32, 1)[0]
    relative = np.frombuffer(header, np.float16, num_blocks, UNIT_BYTES).astype(np.float32)
    if not 0 <= unit < MAX_MAGNITUDE:  # true for NaN too
        raise BadMessage("an encoded part with an impossible unit")
    if not np.abs(relative).max(initial=0) <= 1:  # true for NaN too
        raise BadMessage("an encoded part with an impossible scale")
    return torch.from_numpy(relative * unit)


@dataclass(frozen=True)
class QuantizedVector:
    """A flat fp32 vector that is kept in memory in one byte per value: the quantization error of one round, until the
    next round adds it to what is sent (error feedback). All blocks are 8-bit; the error of a value is at most a 254th
    of the largest value in its block."""

    numel: int
    """A multiple of 256"""
    data: Blob = field(repr=False)

    @classmethod
    def of(cls, values: torch.Tensor) -> QuantizedVector:
        """Quantize values to 8 bits. `values`: fp32 [numel]. Raises ValuesNotFinite if one is not finite."""
        return cls(values.numel(), quantize_values(values, 0, 8))

    def read(self) -> torch.Tensor:
        """Decode the values. fp32 [numel]"""
        return dequantize_values(self.data[:], self.numel // BLOCK_VALUES, 0, 8)


def _encode(values: torch.Tensor, num_fine: int, bits: int, *, subtracts: bool) -> bytes:
    blocks = values.detach().view(-1, BLOCK_VALUES)
    if bits == 32:
        if len(blocks) and not max(float(values.max()), -float(values.min())) < MAX_MAGNITUDE:  # true for NaN too
            raise ValuesNotFinite("values that are not finite cannot be averaged")
        return values.cpu().numpy().tobytes()
    header, scales = _scales(blocks, num_fine, bits)
    body = torch.empty(encoded_bytes(num_fine, len(blocks) - num_fine, bits) - len(header), dtype=torch.uint8)
    packed = body if values.device == CPU_DEVICE else torch.empty_like(body, device=values.device)
    pack = arithmetic_for(values).pack
    for span, place, rounding in _strides(len(blocks), num_fine, bits, values.device):
        out = packed[place].view(-1, BLOCK_VALUES // rounding.width.per_byte)
        pack(blocks[span], scales[span], rounding.width, rounding.dead_zone, out, subtracts=subtracts)
    if packed is not body:
        to_host(packed, body)
    return b"".join((header, body.numpy().data))


def _scales(blocks: torch.Tensor, num_fine: int, bits: int) -> tuple[bytes, torch.Tensor]:
    """(unit and scales as bytes, the scale [num_blocks] with which the receiver multiplies each block)"""
    arithmetic = arithmetic_for(blocks)
    scales = torch.empty(len(blocks), device=blocks.device)
    for span, _, rounding in _strides(len(blocks), num_fine, bits, blocks.device):
        largest = arithmetic.largest_values(blocks[span])
        torch.div(largest, rounding.reach, out=scales[span])
        if rounding.spread:
            spread = arithmetic.magnitude_sums(blocks[span]) * (rounding.spread / BLOCK_VALUES)
            spread = torch.minimum(torch.maximum(scales[span].abs(), spread), largest.abs())  # or equal values are lost
            torch.copysign(spread, largest, out=scales[span])
    unit = float(scales.abs().max()) if len(blocks) else 0.0
    if not unit < MAX_MAGNITUDE:  # true for NaN too
        raise ValuesNotFinite("values that are not finite cannot be averaged")
    relative = (scales / unit if unit else torch.zeros_like(scales)).to(torch.float16)
    if bits in SHORT_SCALES:
        relative.view(torch.int16).add_(128).bitwise_and_(-256)
    header = torch.tensor([unit], dtype=torch.float32).numpy().tobytes() + relative.cpu().numpy().tobytes()
    return header, relative.to(torch.float32) * unit


def _stride_blocks(device: torch.device) -> int:
    """Blocks that are processed together. On a CPU they fit into the last-level cache; with fewer, the calls cost as
    much as the arithmetic. A GPU is fastest with all blocks at once."""
    return STRIDE_BLOCKS if device == CPU_DEVICE else GPU_STRIDE_BLOCKS


def _strides(
    num_blocks: int, num_fine: int, bits: int, device: torch.device
) -> Iterator[tuple[slice, slice, Rounding]]:
    """(blocks, their bytes in the body, their rounding) for consecutive blocks that are processed together, fine blocks
    first."""
    at = 0
    stride = _stride_blocks(device)
    for first, last, rounding in ((0, num_fine, FINE[bits]), (num_fine, num_blocks, COARSE[bits])):
        for start in range(first, last, stride):
            end = min(start + stride, last)
            size = (end - start) * BLOCK_VALUES // rounding.width.per_byte
            yield slice(start, end), slice(at, at + size), rounding
            at += size
