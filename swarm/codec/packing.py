"""Packs small integers into bytes and back: one, two or four in a byte.

    8 bits   -127..127   as int8
    4 bits     -7..8     plus 7, the first of two in the low half of a byte
    2 bits     -1..2     plus 1, the first of four in the lowest two bits of a byte

4 and 2 bits use every code: one is zero, and there is one more number above zero than below. The sign of a block's
scale (quantise.py) chooses on which side the additional number is. To pack, the numbers that share a byte are taken as
one int16 or int32 and shifted onto each other. Vector units do this as fast as the cache delivers.
"""

from dataclasses import dataclass

import numpy as np
import torch


@dataclass(frozen=True)
class Width:
    """Integers from `lowest` to `highest`, in `bits` each."""

    bits: int
    lowest: int
    highest: int

    @property
    def per_byte(self) -> int:
        return 8 // self.bits


EIGHT, FOUR, TWO = Width(8, -127, 127), Width(4, -7, 8), Width(2, -1, 2)
_FOURS = (((np.arange(256)[:, None] >> np.arange(0, 8, 2)) & 3) + TWO.lowest).astype(np.float32)
"""The four 2-bit integers of each byte"""


def pack_ints(whole: torch.Tensor, width: Width, out: torch.Tensor) -> None:
    """Write `whole`, fp32 [rows, columns] with integers in the width's range, to `out`, uint8 [rows, columns /
    width.per_byte]."""
    if width is EIGHT:
        out.view(torch.int8).copy_(whole)
        return
    codes = whole.to(torch.int8).sub_(width.lowest)
    if width is FOUR:
        pairs = codes.view(torch.int16)
        out.copy_(pairs.bitwise_or_(pairs >> 4))  # to uint8: the low byte
        return
    fours = codes.view(torch.int32)
    fours.bitwise_or_(fours >> 6)
    out.copy_(fours.bitwise_or_(fours >> 12))


def unpack_ints(packed: torch.Tensor, width: Width, out: torch.Tensor) -> None:
    """Write the integers in `packed`, uint8 [rows, bytes], to `out`, fp32 [rows, bytes * width.per_byte]. Every byte is
    valid; with 8 bits the result may also be -128."""
    if width is EIGHT:
        out.copy_(packed.view(torch.int8))
        return
    if width is TWO and out.is_cpu and out.is_contiguous():  # one pass instead of eight
        np.take(_FOURS, packed.numpy().reshape(-1), axis=0, out=out.numpy().reshape(-1, 4), mode="clip")
        return
    if width is FOUR:
        pairs = packed.to(torch.int16)
        codes = pairs.bitwise_or_(pairs << 4).bitwise_and_(0x0F0F).view(torch.int8)
    else:
        fours = packed.to(torch.int32)
        fours.bitwise_or_(fours << 12)
        codes = fours.bitwise_or_(fours << 6).bitwise_and_(0x03030303).view(torch.int8)
    out.copy_(codes.add_(width.lowest))
