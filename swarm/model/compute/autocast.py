"""Mixed precision: matrix products and attention in 16 bits, over weights and gradients that stay fp32.

A GPU needs it to use its tensor cores and fused attention. Cards without bfloat16 use float16, whose gradients need a
loss scale (loss_scale.py).
"""

from contextlib import AbstractContextManager, nullcontext

import torch
from torch import nn

FIRST_BF16_CAPABILITY = 8
"""NVIDIA's RTX 30 series and newer. Older cards emulate bfloat16, which is slower than fp32"""
FIRST_FP16_CAPABILITY = 7
"""V100, T4 and RTX 20. GTX 16 cards report the same without having tensor cores, which only timing reveals"""

_measured: dict[str, torch.dtype | None] = {}
"""by device type, since a process trains on one GPU"""


def fast_half_dtype(device: torch.device) -> torch.dtype | None:
    """The 16-bit type in which this device multiplies faster than in fp32; None if there is none. Until the device
    check has measured it, NVIDIA cards get that of their generation and other devices none."""
    if device.type in _measured:
        return _measured[device.type]
    if has_bf16_tensor_cores(device):
        return torch.bfloat16
    return torch.float16 if _nvidia_capability(device) >= FIRST_FP16_CAPABILITY else None


def has_bf16_tensor_cores(device: torch.device) -> bool:
    return _nvidia_capability(device) >= FIRST_BF16_CAPABILITY


def _nvidia_capability(device: torch.device) -> int:
    """0 for other devices."""
    if device.type != "cuda" or not torch.cuda.is_available() or torch.version.hip is not None:
        return 0
    return torch.cuda.get_device_capability(device)[0]


def set_fast_half_dtype(device: torch.device, dtype: torch.dtype | None) -> None:
    """Record the measured answer of `fast_half_dtype` for this process."""
    _measured[device.type] = dtype


def has_fast_bf16(device: torch.device) -> bool:
    return fast_half_dtype(device) == torch.bfloat16


def half_autocast(device: torch.device, enabled: bool) -> AbstractContextManager[object]:
    """The autocast context for a forward pass: bfloat16, or float16 on a GPU without fast bfloat16."""
    return torch.autocast(device.type, fast_half_dtype(device) or torch.bfloat16) if enabled else nullcontext()


def product_dtype(values: torch.Tensor) -> torch.dtype:
    """The type in which a matrix product of these values would be computed now. Meta tensors, on which memory is
    planned, follow the CPU's autocast."""
    kind = "cpu" if values.is_meta else values.device.type
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else values.dtype


def hidden_dtype(model: nn.Module) -> torch.dtype:
    """The type of the hidden states between blocks, which is that of the norms. Adapters and a frozen embedding may
    have another one."""
    parameters = list(model.parameters())
    trained = [one for one in parameters if one.requires_grad]
    return next((one for one in parameters if one.dim() == 1), (trained or parameters)[0]).dtype
