"""Mixed precision: matrix products and attention in bfloat16, over weights and gradients that stay fp32.

A GPU needs it to use its tensor cores and flash attention.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch

FIRST_BF16_CAPABILITY = 8
"""NVIDIA's 30 series. Older cards emulate bfloat16, more slowly than they compute in fp32"""


def has_fast_bf16(device: torch.device) -> bool:
    if device.type != "cuda" or not torch.cuda.is_available():
        return False
    return torch.cuda.get_device_capability(device)[0] >= FIRST_BF16_CAPABILITY


def bf16_autocast(device: torch.device, enabled: bool) -> AbstractContextManager[object]:
    """The context of a forward pass."""
    return torch.autocast(device.type, torch.bfloat16) if enabled else nullcontext()


def product_dtype(values: torch.Tensor) -> torch.dtype:
    """The type in which a matrix product of these values would be computed now."""
    kind = values.device.type
    is_cast = kind in ("cpu", "cuda") and torch.is_autocast_enabled(kind)
    return torch.get_autocast_dtype(kind) if is_cast else values.dtype
