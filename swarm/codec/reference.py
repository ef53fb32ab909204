"""The arithmetic on the values of a round, in torch, for any device. kernels.py has the same functions, compiled.

Each function works on blocks: fp32 [blocks, 256]. Only the sign of a zero that is not sent may differ between the two.
"""

import torch
from torch import Tensor

from swarm.codec import byte_floats
from swarm.codec.packing import Width, pack_ints, unpack_ints
from swarm.codec.transfer import to_device


def largest_values(blocks: Tensor) -> Tensor:
    """The value with the largest magnitude in each block, the positive one if both signs have it, or NaN."""
    most = blocks.amax(dim=1)
    least = blocks.amin(dim=1)
    return torch.where(most >= -least, most, least).add_(0.0)  # which turns -0.0 into 0.0


def magnitude_sums(blocks: Tensor) -> Tensor:
    """The sum of the magnitudes in each block. Halves are added, so the order is the same on all machines."""
    sums = blocks.abs()
    while sums.shape[1] > 1:
        first, second = sums.chunk(2, dim=1)
        sums = first.add_(second)
    return sums[:, 0]


def pack(blocks: Tensor, scales: Tensor, width: Width, dead_zone: float, out: Tensor, *, subtracts: bool) -> None:
    """Write the nearest multiples of each block's scale to `out`, uint8 [blocks, bytes]. With `subtracts`, the blocks
    become their quantization error. A block whose scale is zero becomes zero."""
    scales = scales[:, None]
    whole = blocks / torch.where(scales != 0, scales, torch.inf)
    if dead_zone:
        whole = torch.nn.functional.softshrink(whole, dead_zone)
    whole.round_().clamp_(width.lowest, width.highest)
    pack_ints(whole, width, out)
    if subtracts:
        blocks.sub_(whole.mul_(scales))


def unpack(packed: memoryview, scales: Tensor, width: Width, out: Tensor) -> None:
    """Write the values that `pack` has encoded to the blocks `out`."""
    codes = to_device(torch.frombuffer(bytearray(packed), dtype=torch.uint8), out.device)
    unpack_ints(codes.view(len(out), -1), width, out)
    out.mul_(scales[:, None])


def largest_codes(packed: memoryview, num_blocks: int, width: Width) -> Tensor:
    """The largest magnitude of the integers that `pack` has written for each block, in fp32."""
    whole = torch.empty(num_blocks, len(packed) // num_blocks * width.per_byte)
    unpack(packed, torch.ones(num_blocks), width, whole)
    return largest_values(whole).abs_()


def nesterov_step(weights: Tensor, momentum: Tensor, average: Tensor, beta: float, share: float, out: Tensor) -> None:
    """The outer step of methods/long_run.py on flat vectors. The new weights overwrite `average`, and the new momentum
    is written to `out`, rounded to one byte. The weights take this `share` of the momentum's step."""
    torch.add(momentum, average, out=out).mul_(beta)
    if share:
        average.add_(out if share == 1 else out * share)
    torch.sub(weights, average, out=average)
    byte_floats.round_(out, noise=average)
