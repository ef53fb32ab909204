"""A model trains alike whether it is resident, is offloaded, or is divided into stages."""

import json
from pathlib import Path

import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from tests.unit.train.step.cases import CASES, GPT2, PLAIN, TOKENS, run_of
from tests.unit.train.step.support import WAYS, Holder, losses_of

RELEASED = json.loads(Path(__file__).with_name("released_losses.json").read_text())
"""Recorded with the two training paths of release 0.7"""


def layers_of(holder):
    return holder.step.stage.model.model.layers


@pytest.fixture
def optimizer_steps(monkeypatch):
    """The gradients of each optimizer step."""
    seen = []
    step = FragmentOptimizer.step
    monkeypatch.setattr(FragmentOptimizer, "step", lambda self, rate: seen.append(self.gradients()) or step(self, rate))
    return seen


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("case", CASES)
def test_every_way_has_the_released_losses(case, way):
    run, batch, rows = CASES[case]
    losses = losses_of(WAYS[way](run, rows), batch)
    for released in RELEASED[case].values():
        assert losses == pytest.approx(released, rel=1e-4)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("way", WAYS)
def test_gradients_of_bfloat16_weights_are_summed_in_fp32(way, optimizer_steps):
    WAYS[way](run_of(), 1, uses_bf16=True).train(PLAIN)
    gradient = torch.cat([one.flatten() for fragment in optimizer_steps for one in fragment])
    assert gradient.dtype == torch.float32 and not torch.equal(gradient, gradient.bfloat16().float())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("way", ["offloaded", "offloaded stages"])
def test_split_weights_can_compute_in_fp32(way):
    run, batch, rows = CASES["muon"]
    trained = WAYS[way](run, rows, widens_weights=True)
    assert losses_of(trained, batch) == pytest.approx(RELEASED["muon"]["whole"], rel=1e-5)
    assert {one.dtype for one in trained.holders[0].step.parameters.values()} == {torch.bfloat16}


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("way", WAYS)
def test_a_discarded_drift_resets_the_optimizer(way):
    trained = WAYS[way](run_of(), 4)
    losses_of(trained, PLAIN, 2)
    trained.holders[-1].books.discards[2] += 1
    trained.train(PLAIN)
    assert [one.optimizer.steps for holder in trained.holders for one in holder.step.fragments.values()] == [3, 3, 1]


@pytest.mark.slow_repeats
@pytest.mark.parametrize("way", WAYS)
def test_a_gradient_that_is_not_finite_changes_and_counts_nothing(way):
    trained = WAYS[way](run_of(), 4)
    trained.holders[-1].step.parameters["model.norm.weight"].data[0] = torch.nan
    before = [holder.weights() for holder in trained.holders]
    trained.train(PLAIN)
    for holder, weights in zip(trained.holders, before, strict=True):
        torch.testing.assert_close(holder.weights(), weights, rtol=0, atol=0, equal_nan=True)
        assert not holder.books.told and len(holder.warnings) == 1


def test_an_offloaded_step_ends_at_the_first_gradient_that_is_not_finite():
    step = Holder(run_of(), offloads_layers=True).step
    step.parameters["model.layers.1.mlp.up_proj.weight"].register_hook(lambda gradient: gradient * torch.inf)
    updated = []
    assert not step.run(PLAIN, updated.extend).is_finite and updated == [2]


def test_only_one_fragment_has_a_gradient_with_offloading():
    step = Holder(run_of(), offloads_layers=True, forward_sequences=2).step
    seen = []

    def update(complete):
        gradients = {index: one.optimizer.gradients() for index, one in step.fragments.items()}
        seen.append([index for index, own in gradients.items() if any(one is not None for one in own)])

    step.run(PLAIN, update)
    update(())
    assert seen == [[2], [1], [0], []]


def test_rounds_cannot_write_between_the_spans_of_a_step():
    step = Holder(run_of(), offloads_layers=True, forward_sequences=2).step
    step.between = pytest.fail
    assert step.train(PLAIN, 0.01) > step.train(PLAIN, 0.01)


def test_each_microbatch_repeats_its_own_dropout():
    step = Holder(run_of(GPT2), offloads_layers=True, forward_sequences=1).step
    outputs = []
    step.stage.model.transformer.h[1].mlp.register_forward_hook(lambda *call: outputs.append(call[2] == 0))
    step.train(Batch(TOKENS[:2]), 0.01)
    assert torch.equal(torch.cat(outputs[:2]), torch.cat(outputs[2:])) and not torch.equal(*outputs[:2])


def test_a_retry_in_the_middle_of_a_step_updates_each_fragment_once():
    def limit_memory(module, args):
        if torch.is_grad_enabled() and len(args[0]) > 2:
            raise torch.OutOfMemoryError

    holder = Holder(run_of(), offloads_layers=True)
    layers_of(holder)[0].register_forward_pre_hook(limit_memory)
    holder.updates.train(holder.step, PLAIN)
    assert [told[:2] for told in holder.books.told] == [(2, 64), (1, 64), (0, 64)]
    assert "out of memory" in holder.warnings[0]


@pytest.mark.slow
def test_an_offloaded_stage_learns_only_from_confirmed_microbatches():
    run, batch, rows = CASES["muon"]
    stages = WAYS["offloaded stages"](run, rows)
    stages.train(Batch(TOKENS.flip(1)), confirms=False)
    assert losses_of(stages, batch, 2) == pytest.approx(RELEASED["muon"]["whole"][:2], rel=1e-5)
    assert not any(holder.compute.in_flight for holder in stages.holders)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("rows, tokens", [(1, [48, 16]), (2, [32, 32])])
def test_an_offloaded_stage_divides_a_step_that_exceeds_its_memory(rows, tokens):
    stages = WAYS["offloaded stages"](run_of(), rows, step_sequences=3)
    stages.train(PLAIN)
    stages.holders[1].steps.step_rest()
    assert [told[:2] for told in stages.holders[1].books.told] == [(1, count) for count in tokens]


def test_an_offloading_peer_answers_inference_like_a_resident_one():
    answers = []
    for offloads_layers in (False, True):
        holder = Holder(run_of(GPT2), offloads_layers=offloads_layers, forward_sequences=3)
        loss, _ = holder.compute.loss(0, TOKENS, TOKENS, keep=False, **holder.span)
        answers.append((loss, holder.compute.logits(TOKENS, positions=2, **holder.span)))
    torch.testing.assert_close(*answers)


def test_a_partial_step_does_not_lower_the_decay_of_a_step_for_others():
    holder = Holder(run_of(weight_decay=10.0))
    unused_row = holder.step.parameters["model.embed_tokens.weight"].data[1000]
    start = unused_row.clone()
    holder.updates.train(holder.step, PLAIN, scale=0.5)
    torch.testing.assert_close(unused_row, start * 0.975)
    holder.compute.loss(0, TOKENS, TOKENS, **holder.span)
    holder.compute.gradients.accumulate(0)
    torch.testing.assert_close(unused_row, start * 0.975 * 0.9)


def test_no_gradient_outlasts_its_step():
    holder = Holder(run_of())
    holder.updates.train(holder.step, PLAIN)
    assert all(parameter.grad is None for parameter in holder.step.parameters.values())
