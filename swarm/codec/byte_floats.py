"""Floats of one byte, for outer momentum: a sign, five bits of exponent and two of mantissa.

They are the high byte of an fp16 value, divided by `SCALE`. In memory and in files they stay fp32. With them, a
newcomer to a long run downloads 40 bits per parameter instead of 64.
"""

import numpy as np
from torch import Tensor

SCALE = 2.0**14
LARGEST = 57_344 / SCALE
SMALLEST = 2.0**-14 / SCALE
DROPPED_BITS = 21
HASH_FACTOR = np.uint32(2_654_435_761)
"""The multiplier of Fibonacci hashing"""

_VALUES = (np.arange(256, dtype=np.uint16) << 8).view(np.float16).astype(np.float32)
_VALUES[np.isfinite(_VALUES)] /= SCALE


def round_(values: Tensor, noise: Tensor) -> Tensor:
    """Round fp32 `values` in place, without bias, by a hash of the fp32 tensor `noise`.

    With rounding to the nearest value, a momentum above 0.9 would never decay. All machines get the same bits."""
    dither = noise.numpy().view(np.uint32) * HASH_FACTOR
    dither >>= 32 - DROPPED_BITS
    bits = values.clamp_(-LARGEST, LARGEST).numpy().view(np.uint32)
    bits += dither
    bits &= 2**32 - 2**DROPPED_BITS
    bits *= np.abs(values.numpy(), out=dither.view(np.float32)) >= SMALLEST
    return values


def pack(data: bytes) -> bytes:
    """One byte for each fp32 value in `data` if that loses nothing, and otherwise `data` itself."""
    if (np.frombuffer(data, np.uint32) & (2**DROPPED_BITS - 1)).any():
        return data
    with np.errstate(all="ignore"):
        halves = (np.frombuffer(data, np.float32) * np.float32(SCALE)).astype(np.float16)
    packed = (halves.view(np.uint16) >> 8).astype(np.uint8).tobytes()
    return packed if unpack(packed) == data else data


def unpack(packed: bytes) -> bytes:
    return _VALUES[np.frombuffer(packed, np.uint8)].tobytes()
