"""Chooses between the arithmetic in torch (reference.py) and the compiled one (kernels.py).

Loading numba takes a second and `KERNEL_BYTES`, so only a peer with large rounds does it. The peer first compares the
two on its own CPU, because a single different bit in an outer step would give it another digest (I1).
"""

import functools
import importlib
import logging
from collections.abc import Iterator
from types import ModuleType

import torch
from torch import Tensor

from swarm.codec import reference
from swarm.codec.packing import EIGHT, FOUR, TWO

TRIAL_BLOCKS = 67

log = logging.getLogger(__name__)
_on_cpu: ModuleType = reference


def arithmetic_for(values: Tensor) -> ModuleType:
    """The fastest module with the functions of reference.py for these values."""
    return _on_cpu if values.is_cpu else reference


def use_kernels() -> bool:
    """Use the compiled functions from now on, if they work on this machine. The first call on a machine takes some
    seconds, since it compiles them."""
    global _on_cpu
    _on_cpu = _verified_kernels()
    return _on_cpu is not reference


@functools.cache
def _verified_kernels() -> ModuleType:
    try:
        kernels = importlib.import_module("swarm.codec.kernels")
        if have_equal_results(kernels, trial_blocks(0)):
            return kernels
        log.warning("the compiled kernels differ from torch on this CPU, so rounds use torch and take longer")
    except Exception as error:  # numba has no wheel for this platform, or cannot compile or cache here
        log.warning("rounds use torch and take longer, since the compiled kernels cannot be loaded: %s", error)
    return reference


def trial_blocks(seed: int, count: int = TRIAL_BLOCKS) -> Tensor:
    """Blocks of all magnitudes from denormal to huge, with zeros of both signs and with ties for the rounding."""
    rng = torch.Generator().manual_seed(seed)
    blocks = torch.randn(count, 256, generator=rng)
    blocks[::3] = blocks[::3].mul(2).round().div(2)
    blocks[::5] *= torch.rand(256, generator=rng) < 0.05
    blocks[1::11] *= 0
    return blocks * 2.0 ** torch.randint(-140, 40, (count, 1), generator=rng)


def have_equal_results(kernels: ModuleType, blocks: Tensor) -> bool:
    both = zip(_results(reference, blocks), _results(kernels, blocks), strict=True)
    return all(one.numpy().tobytes() == other.numpy().tobytes() for one, other in both)


def _results(arithmetic: ModuleType, blocks: Tensor) -> Iterator[Tensor]:
    largest = arithmetic.largest_values(blocks)
    yield largest
    yield arithmetic.magnitude_sums(blocks)
    for width, dead_zone in ((TWO, 0.1), (TWO, 0.0), (FOUR, 0.0), (EIGHT, 0.0)):
        scales = largest / (width.highest + 0.5)
        errors = blocks.clone()
        packed = torch.empty(len(blocks), blocks.shape[1] // width.per_byte, dtype=torch.uint8)
        arithmetic.pack(errors, scales, width, dead_zone, packed, subtracts=True)
        decoded = torch.empty_like(blocks)
        data = memoryview(packed.numpy().tobytes())
        arithmetic.unpack(data, scales, width, decoded)
        yield from (packed, errors.add_(0.0), decoded, arithmetic.largest_codes(data, len(blocks), width))
    weights = blocks.flatten()[3:]  # a tensor may begin and end anywhere
    for share in (1.0, 0.25, 0.0):
        average = weights.roll(1000)
        momentum = torch.empty_like(weights)
        arithmetic.nesterov_step(weights, weights.roll(7), average, 0.7, share, momentum)
        yield from (average, momentum)
