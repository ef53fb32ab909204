"""The functions of reference.py for the CPU, as loops that numba compiles. Each passes over a value once.

Without `fastmath`, LLVM neither reorders nor fuses floating-point operations, so the results have the reference's bits.
The inner loops have fixed lengths and no branches, since only then are they vectorized. See compiled.py.
"""

from typing import Any

import numba
import numpy as np
import torch
from numba import types
from numpy.typing import NDArray
from torch import Tensor

from swarm.codec import byte_floats
from swarm.codec.packing import Width

Floats = NDArray[np.float32]
Bytes = NDArray[np.uint8]

BLOCK = 256
_VECTOR = types.Array(types.float32, 1, "C")
_BLOCKS = types.Array(types.float32, 2, "C")
_PACKED = types.Array(types.uint8, 2, "C")
_READ_ONLY_PACKED = types.Array(types.uint8, 2, "C", readonly=True)
_OPTIONS: dict[str, Any] = {"nogil": True, "error_model": "numpy", "cache": bool(vars(numba.config)["CACHE_DIR"])}

_LARGEST_MOMENTUM = np.float32(byte_floats.LARGEST)
_SMALLEST_MOMENTUM = np.float32(byte_floats.SMALLEST)
_HASH_FACTOR = byte_floats.HASH_FACTOR
_HASH_SHIFT = np.uint32(32 - byte_floats.DROPPED_BITS)
_KEPT_BITS = np.uint32(2**32 - 2**byte_floats.DROPPED_BITS)


def largest_values(blocks: Tensor) -> Tensor:
    out = torch.empty(len(blocks))
    _largest_values(blocks.numpy(), out.numpy())
    return out


def magnitude_sums(blocks: Tensor) -> Tensor:
    out = torch.empty(len(blocks))
    _magnitude_sums(blocks.numpy(), out.numpy())
    return out


def pack(blocks: Tensor, scales: Tensor, width: Width, dead_zone: float, out: Tensor, *, subtracts: bool) -> None:
    _pack(blocks.numpy(), scales.numpy(), width.lowest, width.highest, dead_zone, subtracts, out.numpy())


def unpack(packed: memoryview, scales: Tensor, width: Width, out: Tensor) -> None:
    _unpack(np.frombuffer(packed, np.uint8).reshape(len(out), -1), scales.numpy(), width.lowest, out.numpy())


def largest_codes(packed: memoryview, num_blocks: int, width: Width) -> Tensor:
    out = torch.empty(num_blocks)
    _largest_codes(np.frombuffer(packed, np.uint8).reshape(num_blocks, -1), width.lowest, out.numpy())
    return out


def nesterov_step(weights: Tensor, momentum: Tensor, average: Tensor, beta: float, share: float, out: Tensor) -> None:
    _nesterov_step(weights.numpy(), momentum.numpy(), average.numpy(), beta, share, out.numpy())


@numba.njit((_BLOCKS, _VECTOR), **_OPTIONS)
def _largest_values(blocks: Floats, out: Floats) -> None:
    # As an integer, the magnitude followed by the inverted sign has the wanted order, with NaN last.
    one = np.uint32(1)
    sign_shift = np.uint32(31)
    for block in range(len(blocks)):
        bits = blocks[block].view(np.uint32)
        key = one
        for i in range(BLOCK):
            key = max(key, np.uint32(np.uint32(bits[i] << one) | np.uint32(np.uint32(~bits[i]) >> sign_shift)))
        out[block] = np.uint32(np.uint32(key >> one) | np.uint32(np.uint32(~key) << sign_shift)).view(np.float32)


@numba.njit((_BLOCKS, _VECTOR), **_OPTIONS)
def _magnitude_sums(blocks: Floats, out: Floats) -> None:
    sums = np.empty(BLOCK // 4, np.float32)
    for block in range(len(blocks)):
        values = blocks[block]
        for i in range(64):
            sums[i] = (abs(values[i]) + abs(values[i + 128])) + (abs(values[i + 64]) + abs(values[i + 192]))
        for i in range(16):
            sums[i] = (sums[i] + sums[i + 32]) + (sums[i + 16] + sums[i + 48])
        for i in range(4):
            sums[i] = (sums[i] + sums[i + 8]) + (sums[i + 4] + sums[i + 12])
        out[block] = (sums[0] + sums[2]) + (sums[1] + sums[3])


@numba.njit((_BLOCKS, _VECTOR, types.float32, types.float32, types.float32, types.boolean, _PACKED), **_OPTIONS)
def _pack(
    blocks: Floats, scales: Floats, lowest: float, highest: float, dead_zone: float, subtracts: bool, out: Bytes
) -> None:
    zero = np.float32(0)
    offset = np.int32(0 if out.shape[1] == BLOCK else lowest)
    wholes = np.empty(BLOCK, np.float32)
    codes = np.empty(BLOCK, np.int8)
    singles = codes.view(np.uint8)
    pairs = codes.view(np.uint16)
    fours = codes.view(np.uint32)
    for block in range(len(blocks)):
        values = blocks[block]
        packed = out[block]
        scale = scales[block]
        divisor = scale if scale != 0 else np.float32(np.inf)
        for i in range(BLOCK):
            ratio = values[i] / divisor
            ratio = np.copysign(max(abs(ratio) - dead_zone, zero), ratio)
            wholes[i] = min(max(np.rint(ratio), lowest), highest)
        for i in range(BLOCK):
            codes[i] = np.int8(np.int32(wholes[i]) - offset)
        if subtracts:
            for i in range(BLOCK):
                values[i] -= wholes[i] * scale
        if len(packed) == BLOCK:
            for i in range(BLOCK):
                packed[i] = singles[i]
        elif len(packed) == BLOCK // 2:
            for i in range(BLOCK // 2):
                packed[i] = np.uint8(pairs[i] | np.uint16(pairs[i] >> np.uint16(4)))
        else:
            for i in range(BLOCK // 4):
                four = np.uint32(fours[i] | np.uint32(fours[i] >> np.uint32(6)))
                packed[i] = np.uint8(four | np.uint32(four >> np.uint32(12)))


@numba.njit(inline="always")
def _unpack_codes(data: Bytes, singles: Bytes, pairs: NDArray[np.uint16], fours: NDArray[np.uint32]) -> None:
    """Write the codes of one block to the bytes of which the last three arguments are views."""
    if len(data) == BLOCK:
        for i in range(BLOCK):
            singles[i] = data[i]
    elif len(data) == BLOCK // 2:
        for i in range(BLOCK // 2):
            pair = np.uint16(data[i])
            pairs[i] = np.uint16(pair | np.uint16(pair << np.uint16(4))) & np.uint16(0x0F0F)
    else:
        for i in range(BLOCK // 4):
            four = np.uint32(data[i])
            four = np.uint32(four | np.uint32(four << np.uint32(12)))
            fours[i] = np.uint32(four | np.uint32(four << np.uint32(6))) & np.uint32(0x03030303)


@numba.njit((_READ_ONLY_PACKED, _VECTOR, types.int32, _BLOCKS), **_OPTIONS)
def _unpack(packed: Bytes, scales: Floats, lowest: int, out: Floats) -> None:
    offset = np.int32(0 if packed.shape[1] == BLOCK else lowest)
    codes = np.empty(BLOCK, np.int8)
    singles = codes.view(np.uint8)
    pairs = codes.view(np.uint16)
    fours = codes.view(np.uint32)
    for block in range(len(out)):
        _unpack_codes(packed[block], singles, pairs, fours)
        values = out[block]
        scale = scales[block]
        for i in range(BLOCK):
            values[i] = np.float32(np.int32(codes[i] + offset)) * scale


@numba.njit((_READ_ONLY_PACKED, types.int32, _VECTOR), **_OPTIONS)
def _largest_codes(packed: Bytes, lowest: int, out: Floats) -> None:
    offset = np.int8(0 if packed.shape[1] == BLOCK else lowest)
    codes = np.empty(BLOCK, np.int8)
    singles = codes.view(np.uint8)
    pairs = codes.view(np.uint16)
    fours = codes.view(np.uint32)
    for block in range(len(out)):
        _unpack_codes(packed[block], singles, pairs, fours)
        largest = np.uint8(0)
        for i in range(BLOCK):
            largest = max(largest, np.uint8(abs(np.int8(codes[i] + offset))))
        out[block] = largest


@numba.njit((_VECTOR, _VECTOR, _VECTOR, types.float32, types.float32, _VECTOR), **_OPTIONS)
def _nesterov_step(weights: Floats, momentum: Floats, average: Floats, beta: float, share: float, out: Floats) -> None:
    for i in range(len(average)):
        velocity = (momentum[i] + average[i]) * beta
        change = average[i] + velocity * share if share != 0 else average[i]
        weight = weights[i] - change
        dither = np.uint32(np.float32(weight).view(np.uint32) * _HASH_FACTOR) >> _HASH_SHIFT
        bits = np.float32(min(max(velocity, -_LARGEST_MOMENTUM), _LARGEST_MOMENTUM)).view(np.uint32)
        rounded = np.uint32(np.uint32(bits + dither) & _KEPT_BITS).view(np.float32)
        average[i] = weight
        out[i] = rounded if abs(rounded) >= _SMALLEST_MOMENTUM else np.float32(0)
