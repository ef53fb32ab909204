"""Packs a matrix of unsigned integers in which each row has its own width, from 0 to 15 bits.

A width is a sum of the field sizes 8, 4, 2 and 1, and larger fields hold the higher bits. The 8-bit fields of all rows
that have one come first, then the 4-bit fields, and so on. A row is cut into as many slices as a byte has fields, and
the first slice takes the lowest bits of each byte. The number of columns must be a multiple of 8.
"""

from collections.abc import Iterator

import torch

from swarm.codec.transfer import to_device, to_host

FIELD_BITS = (8, 4, 2, 1)
MAX_WIDTH = sum(FIELD_BITS)


def pack_rows(codes: torch.Tensor, widths: torch.Tensor) -> bytes:
    """Pack int16 `codes` on their device. `widths` is an int16 vector on the CPU."""
    parts = []
    for bits, rows, shifts in _fields(widths, codes.device):
        fields = ((codes.index_select(0, rows) >> shifts) & (2**bits - 1)).to(torch.uint8)
        packed, *others = fields.chunk(8 // bits, dim=1)
        for index, other in enumerate(others, start=1):
            packed = packed.add(other, alpha=2 ** (index * bits))
        on_host = torch.empty(packed.numel(), dtype=torch.uint8)
        to_host(packed.flatten(), on_host)
        parts.append(on_host.numpy().data)
    return b"".join(parts)


def unpack_rows(packed: torch.Tensor, widths: torch.Tensor, columns: int) -> torch.Tensor:
    """Return the codes as an fp32 matrix on the device of `packed`, a uint8 vector that is long enough for `widths`."""
    codes = torch.zeros(len(widths), columns, device=packed.device)
    for bits, rows, shifts in _fields(widths, packed.device):
        size = len(rows) * columns * bits // 8
        part = packed[:size].view(len(rows), -1)
        packed = packed[size:]
        fields = torch.cat([part >> shift for shift in range(0, 8, bits)], dim=1) & (2**bits - 1)
        codes.index_add_(0, rows, fields.float().mul_(shifts.float().exp2()))
    return codes


def _fields(widths: torch.Tensor, device: torch.device) -> Iterator[tuple[int, torch.Tensor, torch.Tensor]]:
    """Yield each field size in use, the rows that have it, and the position of its lowest bit in each of them."""
    for bits in FIELD_BITS:
        rows = (widths & bits).nonzero().flatten()
        if len(rows):
            yield bits, to_device(rows, device), to_device(widths[rows] & (bits - 1), device)[:, None]
