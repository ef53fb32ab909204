"""Llama's RMSNorm as a single autograd node, where transformers has twenty operations in the two passes.

A GPU uses torch's fused kernel. A CPU has none, so for a frozen weight it gets a backward pass of its own.
"""

import functools
from typing import Any

import torch
from torch import nn
from torch.nn import functional

EQUIVALENT_NORMS = frozenset({"LlamaRMSNorm", "MistralRMSNorm", "Qwen2RMSNorm", "Qwen3RMSNorm", "SmolLM3RMSNorm"})


def use_fast_rms_norm(model: nn.Module) -> None:
    for module in model.modules():
        if type(module).__name__ in EQUIVALENT_NORMS:
            plain: type = type(module)
            module.__class__ = _fast_class(plain)


@functools.cache
def _fast_class(plain: type) -> type:
    """A subclass, since torch.compile would compile each block anew for norms with a `forward` of their own."""
    members = {"forward": _forward, "plain_forward": vars(plain)["forward"]}
    return type(f"Fast{plain.__name__}", (plain,), members)


def _forward(norm: Any, values: torch.Tensor) -> Any:
    if not (values.is_cpu or values.is_meta or torch.compiler.is_compiling()):
        return _fused(values, norm.weight, norm.variance_epsilon)
    is_cpu_fp32 = values.is_cpu and values.dtype == norm.weight.dtype == torch.float32
    if not (is_cpu_fp32 and values.requires_grad) or norm.weight.requires_grad or torch.compiler.is_compiling():
        return norm.plain_forward(values)
    return _RmsNorm.apply(values, norm.weight, norm.variance_epsilon)  # type: ignore[no-untyped-call]


def _fused(values: torch.Tensor, weight: torch.Tensor, epsilon: float) -> torch.Tensor:
    """The kernel needs operands of one type. It sums in fp32 by itself, so autocast would only add copies."""
    dtype = torch.promote_types(values.dtype, weight.dtype)
    with torch.autocast(values.device.type, enabled=False):
        return functional.rms_norm(values.to(dtype), weight.shape, weight.to(dtype), epsilon)


class _RmsNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: torch.Tensor, weight: torch.Tensor, epsilon: float) -> torch.Tensor:
        outputs = values.square()
        scale = outputs.mean(-1, keepdim=True).add_(epsilon).rsqrt_()
        ctx.save_for_backward(values, weight, scale)
        return torch.mul(values, scale, out=outputs).mul_(weight)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        values, weight, scale = ctx.saved_tensors
        weighted = gradients[0] * weight
        along = (weighted * values).mean(-1, keepdim=True).mul_(scale.square())
        return weighted.addcmul_(values, along, value=-1).mul_(scale), None, None
