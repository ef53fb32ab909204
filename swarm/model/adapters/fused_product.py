"""Computes W x + bias + scale * B A x as a single autograd node.

The adapter's products are added to those of the frozen matrix in place. Separate operations would scale and add tensors
of the size of the output four times, and a layer would have a dozen nodes.
"""

from __future__ import annotations

from typing import Any

import torch

from swarm.model import frozen_matrix
from swarm.model.compute.autocast import product_dtype
from swarm.model.frozen_matrix import Matrix


def fused_product(
    inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None, a: torch.Tensor, b: torch.Tensor, scale: float
) -> torch.Tensor:
    """[..., in] -> [..., out], with gradients for `inputs`, `a` [rank, in] and `b` [out, rank]."""
    dtype = product_dtype(inputs)
    if not inputs.dtype == a.dtype == b.dtype == dtype:
        inputs, a, b = (operand.to(dtype) for operand in (inputs, a, b))
    flat = inputs.reshape(-1, matrix.shape[1])
    found: torch.Tensor = _Product.apply(flat, a, b, matrix, bias, scale)  # type: ignore[no-untyped-call]
    return found.view(*inputs.shape[:-1], matrix.shape[0])


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        inputs: torch.Tensor,
        a: torch.Tensor,
        b: torch.Tensor,
        matrix: Matrix,
        bias: torch.Tensor | None,
        scale: float,
    ) -> torch.Tensor:
        low = inputs.mm(a.t())
        ctx.save_for_backward(inputs, low, a, b)
        ctx.matrix, ctx.scale = matrix, scale
        return frozen_matrix.product(inputs, matrix, bias).addmm_(low, b.t(), alpha=scale)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        (inputs, low, a, b), gradient = ctx.saved_tensors, gradients[0]
        # with beta 0 the first operand gives only the shape, and scaling needs no kernel of its own
        of_low, of_inputs = torch.empty_like(low).addmm_(gradient, b, beta=0, alpha=ctx.scale), None
        of_b = torch.empty_like(b).addmm_(gradient.t(), low, beta=0, alpha=ctx.scale)
        if ctx.needs_input_grad[0]:
            of_inputs = frozen_matrix.input_gradient(gradient, ctx.matrix).addmm_(of_low, a)
        return of_inputs, of_low.t().mm(inputs), of_b, None, None, None
