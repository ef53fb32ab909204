"""What a stage's fragment steps with: the mean over all targets; and in `sync` runs sums that add up over peers."""

import dataclasses
from unittest import mock

import pytest
import torch

from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.pipeline.compute import StageCompute
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.trainer import Trainer
from swarm.train.updates import target_density
from tests.unit.train.step.cases import RATE
from tests.unit.train.step.support import Holder

RUN = RunConfig(
    name="test",
    fragments=2,
    data=DataConfig(stdlib=True),
    train=TrainConfig(sequence_length=12, batch_sequences=2),
    averaging=AveragingConfig(mode="sync", bits=32),
    model=ModelConfig(
        config={
            "model_type": "gptj",
            "n_layer": 2,
            "n_embd": 16,
            "n_head": 2,
            "rotary_dim": 4,
            "n_positions": 32,
            "vocab_size": 257,
            "resid_pdrop": 0.0,
            "embd_pdrop": 0.0,
            "attn_pdrop": 0.0,
        }
    ),
)
TOKENS = torch.randint(0, 257, (4, 12), generator=torch.Generator().manual_seed(2))
BATCH = Batch(TOKENS, (((0, 12),), ((9, 12),), ((0, 5), (7, 7)), ((11, 12),)))
"""11, 3, 4 and 1 targets"""


def test_plain_rows_are_as_dense_as_can_be() -> None:
    assert target_density(Batch(TOKENS).num_targets, tokens=TOKENS.numel(), length=12) == 1
    assert target_density(BATCH.num_targets, tokens=48, length=12) == pytest.approx(19 / 44)


def learn(compute: StageCompute, key: int, batch: Batch) -> None:
    compute.loss(key, batch.tokens, batch.tokens, start=0, end=2, segments=batch.segments)
    compute.gradients.accumulate(key)


def whole_gradient() -> dict[str, torch.Tensor]:
    step = Holder(RUN).step
    step.forward_backward(BATCH)
    return {name: parameter.grad for name, parameter in step.parameters.items()}


def test_a_step_has_the_gradient_of_all_its_targets() -> None:
    """Two microbatches of 14 and 5 targets, and the quota counts tokens: one step, of the mean over 19."""
    train = TrainConfig(sequence_length=12, batch_sequences=4)
    holder = Holder(dataclasses.replace(RUN, averaging=AveragingConfig(), train=train))
    found = {}
    holder.updates.apply = lambda index, gradients, **_: found.update(gradients)
    for key, part in enumerate(BATCH.split(2)):
        assert not found, "half of the quota"
        learn(holder.compute, key, part)
    torch.testing.assert_close(found, whole_gradient(), rtol=1e-4, atol=1e-7)


def test_sync_gradients_add_up_to_the_mean_over_all_targets() -> None:
    """Each has done two of four rows; averaging weighs by tokens, as its books count."""
    wanted, share = whole_gradient(), 19 / 44
    sums: dict[str, torch.Tensor] = {}
    for part in BATCH.split(2):
        holder = Holder(RUN)
        learn(holder.compute, 0, part)
        for _, tokens, gradients in holder.books.told:
            assert tokens == 24
            for name, values in gradients.items():
                sums[name] = sums.get(name, torch.zeros_like(values)) + values * tokens / 48
    assert all(torch.allclose(sums[name], wanted[name] * share, rtol=1e-4, atol=1e-7) for name in wanted)


def local_holder(part=None, *, offloads_layers=False, adaptive=False):
    """Its steps have four rows, and no clipping hides the size of a gradient."""
    train = TrainConfig(sequence_length=12, batch_sequences=4, clip_norm=0.0)
    run = dataclasses.replace(RUN, averaging=AveragingConfig(adaptive=adaptive), train=train)
    return Holder(run, part, offloads_layers=offloads_layers)


@pytest.fixture
def optimizer_steps(monkeypatch):
    """The learning rate and the gradients of each optimizer step."""
    seen = []
    step = FragmentOptimizer.step

    def record(optimizer, rate):
        seen.append((rate, [gradient.clone() for gradient in optimizer.gradients()]))
        step(optimizer, rate)

    monkeypatch.setattr(FragmentOptimizer, "step", record)
    return seen


@pytest.mark.parametrize("offloads_layers", [False, True], ids=["resident", "offloaded"])
@pytest.mark.parametrize("fragment", [None, 1], ids=["leaves", "drops a fragment"])
def test_a_quarter_of_a_step_has_half_the_learning_rate(offloads_layers, fragment, optimizer_steps):
    holder = local_holder(offloads_layers=offloads_layers)
    learn(holder.compute, 0, Batch(TOKENS[:1]))
    holder.steps.step_rest(fragment)
    assert {rate for rate, _ in optimizer_steps} == {RATE / 2}


@pytest.mark.parametrize("offloads_layers", [False, True], ids=["resident", "offloaded"])
@pytest.mark.parametrize("fragment", [None, 1], ids=["leaves", "drops a fragment"])
def test_a_surplus_stage_discards_the_rest_of_a_step(offloads_layers, fragment):
    holder = local_holder(offloads_layers=offloads_layers)
    learn(holder.compute, 0, Batch(TOKENS[:1]))
    for duty in ("surplus", "training"):
        holder.books.standby.duty = duty
        holder.steps.step_rest(fragment)
    assert not holder.books.told


def test_a_peer_with_the_whole_model_also_halves_the_rate_for_a_quarter_of_a_step(optimizer_steps):
    holder = local_holder()
    holder.steps.size.rows = 1
    Trainer._train_on(mock.Mock(step=holder.step, serving=holder), Batch(TOKENS[:1]))
    assert {rate for rate, _ in optimizer_steps} == {RATE / 2}


def test_a_step_that_an_earlier_surplus_completes_has_the_rate_of_its_own_tokens(optimizer_steps):
    holder = local_holder(adaptive=True)
    for key, rows in enumerate([3, 4, 1]):
        learn(holder.compute, key, Batch(TOKENS[:rows]))
    assert [rate for rate, _ in optimizer_steps] == [RATE, RATE, RATE / 2, RATE / 2]


def test_a_first_stage_has_the_same_gradient_with_offloading(optimizer_steps):
    for offloads_layers in False, True:
        compute = local_holder((0, 1), offloads_layers=offloads_layers).compute
        for key, part in enumerate(BATCH.split(2)):
            options = {"ids": part.tokens, "tokens": part.numel(), "segments": part.segments}
            outputs = compute.forward(key, part.tokens, start=0, end=1, **options)
            compute.backward(key, outputs.detach().cos())
            compute.gradients.accumulate(key)
    resident, offloaded = optimizer_steps
    torch.testing.assert_close(offloaded, resident, rtol=1e-4, atol=1e-5)


def test_a_microbatch_in_flight_keeps_its_weights_during_a_step(optimizer_steps):
    compute = local_holder((0, 1)).compute
    for key in range(2):
        outputs = compute.forward(key, TOKENS, start=0, end=1, ids=TOKENS, tokens=TOKENS.numel())
    for key in range(2):
        compute.backward(key, outputs.detach().cos())
        compute.gradients.accumulate(key)
    before, after = optimizer_steps
    torch.testing.assert_close(after, before)
