"""The fused RMSNorm against the classes of transformers that it stands in for."""

import copy
import importlib

import pytest
import torch

from swarm.model.compute.rms_norm import EQUIVALENT_NORMS, use_fast_rms_norm


@pytest.mark.parametrize("is_frozen", [True, False])
@pytest.mark.parametrize("name", sorted(EQUIVALENT_NORMS))
def test_outputs_and_gradients_are_those_of_transformers(name, is_frozen):
    torch.manual_seed(0)
    family = name.removesuffix("RMSNorm").lower()
    plain = getattr(importlib.import_module(f"transformers.models.{family}.modeling_{family}"), name)(24, eps=0.1)
    plain.weight = torch.nn.Parameter(torch.randn(24), requires_grad=not is_frozen)
    use_fast_rms_norm(fast := copy.deepcopy(plain))
    values, gradient = torch.randn(3, 2, 24).transpose(0, 1).requires_grad_(), torch.randn(2, 3, 24)

    def gradients(norm):
        return torch.autograd.grad(norm(values), [values] if is_frozen else [values, norm.weight], gradient)

    assert torch.equal(fast(values), plain(values))
    assert ("RmsNorm" in fast(values).grad_fn.name()) == is_frozen
    torch.testing.assert_close(gradients(fast), gradients(plain))
