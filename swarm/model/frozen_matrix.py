"""Matrices that are not trained, in a compact format: NF4, bfloat16 or fp32.

NF4 (QLoRA, https://arxiv.org/abs/2305.14314) stores for each weight the nearest of 16 values, which are the quantiles
of a normal distribution, times the largest weight of its block of 64. With the bfloat16 scale that is 4.25 bits per
weight. Each operation is rounded separately, so that the same file gives the same codes, and the same digest, on every
machine. It is plain torch, so it works on every device.

A product with such a matrix decodes it in the forward pass and again in the backward pass. So the autograd graph keeps
the codes, and not a decoded copy for each layer.
"""

from __future__ import annotations

import functools
from typing import Any, NamedTuple

import torch
from torch.nn import functional

from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.split_bf16 import value_ranges

WEIGHTS_PER_SCALE = 64
"""weights that share a scale"""
WEIGHTS_AT_ONCE = 2**22
"""weights that are encoded at a time: a multiple of `WEIGHTS_PER_SCALE`"""
NF4 = (
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334,
    -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
)  # fmt: skip


class Matrix(NamedTuple):
    """A stored matrix: NF4 if it has `scales`; otherwise `values` are fp32 or bfloat16 [rows, columns]."""

    values: torch.Tensor
    """for NF4: two codes per byte, uint8 [padded weights / 2]"""
    scales: torch.Tensor | None
    """for NF4: bfloat16, one for each 64 consecutive weights"""
    shape: tuple[int, int]

    @property
    def num_bytes(self) -> int:
        return sum(t.numel() * t.element_size() for t in (self.values, self.scales) if t is not None)


def freeze_matrix(weight: torch.Tensor, kind: str) -> Matrix:
    """`weight`: fp32 [rows, columns], contiguous, also on the meta device; `kind`: nf4, bf16 or fp32."""
    shape = (weight.shape[0], weight.shape[1])
    if kind != "nf4":
        return Matrix(weight.detach().to(torch.bfloat16 if kind == "bf16" else torch.float32), None, shape)
    padded = -(-weight.numel() // WEIGHTS_PER_SCALE) * WEIGHTS_PER_SCALE
    codes = torch.empty(padded // 2, dtype=torch.uint8, device=weight.device)
    scales = torch.empty(padded // WEIGHTS_PER_SCALE, dtype=torch.bfloat16, device=weight.device)
    flat = weight.detach().reshape(-1)
    for start in range(0, 0 if weight.is_meta else padded, WEIGHTS_AT_ONCE):
        part = flat[start:start + WEIGHTS_AT_ONCE]
        if len(part) % WEIGHTS_PER_SCALE:
            part = functional.pad(part, (0, -len(part) % WEIGHTS_PER_SCALE))
        end = start + len(part)
        codes[start // 2:end // 2], scales[start // WEIGHTS_PER_SCALE:end // WEIGHTS_PER_SCALE] = _encode(part)
    return Matrix(codes, scales, shape)


def values_of(matrix: Matrix, dtype: torch.dtype) -> torch.Tensor:
    """[rows, columns] on the matrix's device: each value is rounded once, from fp32. Not a copy if the matrix has this
    type."""
    if matrix.scales is None:
        return matrix.values.to(dtype)
    numel = matrix.shape[0] * matrix.shape[1]
    found = torch.empty(2 * len(matrix.values), dtype=dtype, device=matrix.values.device)
    pairs = _pairs(found.device)
    for start, end in value_ranges(found):
        levels = pairs.index_select(0, matrix.values[start // 2:end // 2].to(torch.int32)).view(torch.float32)
        scales = matrix.scales[start // WEIGHTS_PER_SCALE:end // WEIGHTS_PER_SCALE, None]
        torch.mul(levels.view(-1, WEIGHTS_PER_SCALE), scales, out=found[start:end].view(-1, WEIGHTS_PER_SCALE))
    return found[:numel].view(matrix.shape)


def linear(inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None) -> torch.Tensor:
    """[..., columns] -> [..., rows], as `functional.linear`; a gradient for `inputs` only."""
    found = _Linear.apply(inputs.to(product_dtype(inputs)), matrix, bias)  # type: ignore[no-untyped-call]
    assert isinstance(found, torch.Tensor)
    return found


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None) -> torch.Tensor:
        ctx.matrix = matrix
        return functional.linear(inputs, values_of(matrix, inputs.dtype), None if bias is None else bias.to(inputs))

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, None, None]:
        gradient = gradients[0]
        if not ctx.needs_input_grad[0]:
            return None, None, None
        return gradient @ values_of(ctx.matrix, gradient.dtype), None, None


def _encode(flat: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """fp32 [blocks * 64] -> (uint8 [blocks * 32], bfloat16 [blocks])"""
    blocks = flat.view(-1, WEIGHTS_PER_SCALE)
    scales = blocks.abs().amax(dim=1).to(torch.bfloat16)
    divisor = scales.to(torch.float32)
    divisor[divisor == 0] = 1.0
    levels = torch.tensor(NF4, device=flat.device)
    middles = (levels[1:] + levels[:-1]) / 2
    codes = torch.bucketize((blocks / divisor[:, None]).view(-1), middles, out_int32=True).to(torch.uint8)
    return codes[0::2] | (codes[1::2] << 4), scales


@functools.cache
def _pairs(device: torch.device) -> torch.Tensor:
    """The two values that each byte stands for, in fp32, as one int64 [256], since those are looked up faster."""
    levels = torch.tensor(NF4, device=device)
    return torch.stack([levels.repeat(16), levels.repeat_interleave(16)], dim=1).view(torch.int64).view(-1)
