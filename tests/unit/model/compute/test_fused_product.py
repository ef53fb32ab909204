"""The fused product of an adapted layer is W x + bias + scale * B A x, with the same gradients."""

import pytest
import torch
from torch.nn import functional

from swarm.model.adapters.linear import fused_product
from swarm.model.base.frozen_matrix import freeze_matrix, values_of


@pytest.mark.parametrize("base", ["fp32", "bf16", "nf4"])
@pytest.mark.parametrize("shape", [(2, 5, 16), (3, 16), (0, 16)])
@pytest.mark.parametrize("autocast", [False, True])
def test_results_and_gradients_are_those_of_separate_operations(base, shape, autocast):
    torch.manual_seed(0)
    matrix, bias = freeze_matrix(torch.randn(8, 16), base), torch.randn(8)
    leaves = inputs, a, b = [torch.randn(size, requires_grad=True) for size in (shape, (4, 16), (8, 4))]
    wanted = functional.linear(inputs, values_of(matrix, torch.float32), bias) + 0.5 * inputs @ a.T @ b.T
    with torch.autocast("cpu", enabled=autocast):
        found = fused_product(inputs, matrix, bias, a, b, 0.5)
    assert found.dtype == (torch.bfloat16 if autocast else torch.float32)
    gradient = torch.randn_like(wanted)
    both = [(result.float(), *torch.autograd.grad(result.float(), leaves, gradient)) for result in (found, wanted)]
    for ours, theirs in zip(*both, strict=True):
        assert (ours - theirs).norm() <= (2e-2 if autocast else 1e-6) * theirs.norm()


def test_the_result_may_be_changed_in_place():
    """Some families scale or clip their queries like that."""
    a, b = torch.ones(1, 2, requires_grad=True), torch.ones(2, 1, requires_grad=True)
    result = fused_product(torch.ones(1, 1, 2), freeze_matrix(torch.eye(2), "fp32"), None, a, b, 1.0)
    result.mul_(3).sum().backward()
    assert b.grad.tolist() == [[6.0], [6.0]]
