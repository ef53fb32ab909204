"""Attention with dropout on a CPU computes what torch does."""

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention

from swarm.model.compute.dropout_attention import SLICE_QUERIES, attend_with_dropout


@pytest.mark.parametrize(
    ("length", "groups", "scale", "dropout"),
    [(5, 4, None, 0.1), (2 * SLICE_QUERIES + 7, 2, 0.3, 0.5), (SLICE_QUERIES, 1, 1.0, 0.1)],
)
def test_results_and_gradients_are_those_of_torch_with_the_same_seed(length, groups, scale, dropout):
    torch.manual_seed(1)
    inputs = [torch.randn(2, length, heads, 8).transpose(1, 2).requires_grad_() for heads in (4, groups, groups)]

    def with_gradients(attend):
        torch.manual_seed(0)
        result = attend()
        return result, *torch.autograd.grad(result.sin().sum(), inputs)

    options = {"dropout_p": dropout, "is_causal": True, "scale": scale, "enable_gqa": True}
    expected = with_gradients(lambda: scaled_dot_product_attention(*inputs, **options))
    found = with_gradients(lambda: attend_with_dropout(*inputs, dropout, scale))
    torch.testing.assert_close(found, expected, atol=1e-4, rtol=1e-4)


def test_bfloat16_is_computed_in_fp32():
    inputs = torch.randn(3, 1, 2, 20, 8).bfloat16()
    torch.manual_seed(0)
    expected = attend_with_dropout(*inputs.float(), 0.1, None).bfloat16()
    torch.manual_seed(0)
    with torch.autocast("cpu", torch.bfloat16):
        assert torch.equal(attend_with_dropout(*inputs, 0.1, None), expected)


@pytest.mark.slow
def test_a_compiled_block_draws_the_same_mask():
    inputs = torch.randn(3, 1, 2, 20, 8)
    results = []
    for compile_block in (lambda block: block, torch.compile(backend="eager", fullgraph=True)):
        torch.manual_seed(0)
        results.append(compile_block(lambda: attend_with_dropout(*inputs, 0.5, None))())
    assert torch.equal(*results)
