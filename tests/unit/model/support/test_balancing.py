"""The routers' balancing loss has the same gradient in one process, in microbatches and in stages."""

import copy
from typing import Any

import pytest
import torch
from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func

from swarm.data.base.batch import Batch
from swarm.model.fragments import cut
from swarm.model.loss import held_out_loss
from swarm.model.model_builder import build_model
from swarm.model.recompute import recompute_blocks
from swarm.model.stage import Stage
from swarm.model.support.balancing import is_balanced, with_balancing
from swarm.pipeline.compute import StageCompute
from swarm.train.step.training_step import TrainingStep
from tests.unit.model.parts_support import BLOCKS, family, run_with

IDS = torch.randint(0, 256, (2, 12), generator=torch.Generator().manual_seed(1))
WEIGHTS, COEFFICIENT = torch.tensor([0.25, 0.75]), 0.5


def mixtral(**changes: Any) -> Any:
    config = family("mixtral", output_router_logits=True, router_aux_loss_coef=COEFFICIENT, initializer_range=0.2)
    return build_model(run_with({**config, **changes}))


def gradients(*models: Any) -> dict[str, torch.Tensor]:
    return {name: tensor.grad for model in models for name, tensor in model.named_parameters()}


def test_whole_and_in_stages_it_is_the_library_loss_of_each_layer_and_row() -> None:
    reference, whole = mixtral(), mixtral()
    stages = [Stage(copy.deepcopy(whole), *blocks) for blocks in ((0, 1), (1, BLOCKS))]
    recompute_blocks(stages[1].model)
    for row, weight in enumerate(WEIGHTS):
        found = reference(input_ids=IDS[row : row + 1], output_router_logits=True)
        balance = sum(load_balancing_loss_func((logits,), 3, 2) for logits in found.router_logits) / BLOCKS
        (found.logits.square().sum() / 1000 + weight * COEFFICIENT * balance).backward()
    logits = with_balancing(whole, lambda: whole(input_ids=IDS).logits, lambda: WEIGHTS)
    (logits.square().sum() / 1000).backward()
    torch.testing.assert_close(gradients(whole), gradients(reference))

    sent = with_balancing(stages[0].model, lambda: stages[0](IDS), lambda: WEIGHTS)
    received = sent.detach().requires_grad_()
    (with_balancing(stages[1].model, lambda: stages[1](received), lambda: WEIGHTS).square().sum() / 1000).backward()
    sent.backward(received.grad)
    torch.testing.assert_close(gradients(*(stage.model for stage in stages)), gradients(reference))


def test_only_a_config_that_asks_for_it_gets_it() -> None:
    assert not is_balanced(mixtral(output_router_logits=False))


def test_both_training_loops_have_the_same_gradient_and_report_the_cross_entropy() -> None:
    """Also for packed chats, whose mask the library's own balancing loss cannot take."""
    batch = Batch(IDS, (((0, 5), (0, 1), (-4, 6)), ((0, 12),)))
    run, whole, other = run_with(family("mixtral")), mixtral(), mixtral()
    fragments = cut(whole, 2)
    loss = TrainingStep(Stage.whole(whole), fragments, run, at_once=1).forward_backward(batch)
    compute = StageCompute(Stage(other, 0, BLOCKS), dict(enumerate(fragments)), dict(other.named_parameters()))
    hidden = compute.forward("first", IDS, start=0, end=1, tokens=IDS.numel(), segments=batch.segments)
    found, gradient = compute.loss("last", hidden, IDS, start=1, end=2, segments=batch.segments)
    assert found == pytest.approx(loss) and loss == pytest.approx(held_out_loss(whole, batch))
    compute.backward("first", gradient)
    for key in ("first", "last"):
        compute.gradients.accumulate(key)
    added = compute.gradients.take(0)[0] | compute.gradients.take(1)[0]
    torch.testing.assert_close(added, gradients(whole))
    plain = mixtral(output_router_logits=False)
    TrainingStep(Stage.whole(plain), fragments, run).forward_backward(batch)
    router = "model.layers.0.mlp.gate.weight"
    assert not torch.allclose(gradients(plain)[router], added[router], atol=1e-4)
