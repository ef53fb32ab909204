"""Casting a block's adapters at once gives the results of separate casts."""

import pytest
import torch

from swarm.model.adapters.block_cast import cast_adapters_by_block
from swarm.model.lora import adapters_off
from swarm.model.recompute import recompute_blocks
from swarm.train.held_model import build_held_model
from tests.gpu.support import BATCH, tiny_run


def trained_model():
    model = build_held_model(tiny_run(lora=True)).model
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.add_(0.01)
    return model


def loss_of(model):
    with torch.autocast("cpu", torch.bfloat16):
        return model(input_ids=BATCH.tokens, labels=BATCH.tokens).loss


@pytest.mark.slow_repeats
@pytest.mark.parametrize("recompute", [False, True])
def test_gradients_are_equal_and_an_unused_adapter_has_none(recompute):
    plain = trained_model()
    cast_adapters_by_block(fast := trained_model())
    for model in (plain, fast):
        model.model.layers[1].mlp.forward = torch.zeros_like
        if recompute:
            recompute_blocks(model)
        loss_of(model).backward()
    torch.testing.assert_close(*([one.grad for one in model.parameters()] for model in (plain, fast)), rtol=0, atol=0)
    with adapters_off(plain), adapters_off(fast):
        assert loss_of(plain) == loss_of(fast)


def test_a_failed_pass_leaves_no_stale_casts():
    cast_adapters_by_block(model := trained_model())
    mlp = model.model.layers[0].mlp
    mlp.forward = lambda hidden: len(mlp.up_proj.cast_factors) / 0
    with pytest.raises(ZeroDivisionError):
        loss_of(model)
    assert mlp.up_proj.cast_factors is None
