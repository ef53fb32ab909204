"""The fast GELU is that of transformers."""

import pytest
import torch
from transformers.activations import NewGELUActivation

from swarm.model.compute.gelu import FastGelu


def test_values_and_slopes_also_far_from_zero():
    values = torch.cat([torch.linspace(-12, 12, 1001), torch.tensor([-1e9, -1e4, 1e4, 1e9])]).requires_grad_()
    ours, exact = FastGelu()(values), NewGELUActivation()(values.double()).float()
    torch.testing.assert_close(ours, exact, atol=1e-6, rtol=1e-6)
    torch.testing.assert_close(*(torch.autograd.grad(one.sum(), values) for one in (ours, exact)))
    assert FastGelu().eval()(values.detach()).equal(NewGELUActivation()(values))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_training_rounds_alike_with_and_without_a_graph(dtype):
    values = torch.linspace(-6, 6, 1001).to(dtype)
    assert FastGelu()(values).equal(FastGelu()(values.clone().requires_grad_()))
