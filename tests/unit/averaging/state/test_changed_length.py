"""Warm-up and weight decay after the owner has changed a run's length."""

from dataclasses import replace

import pytest
import torch

from swarm.averaging.state.control import AddedText, Changes
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.train.optim.fragment_optimizer import FragmentOptimizer

RUN = RunConfig(
    name="long",
    fragments=1,
    model=ModelConfig(config={"model_type": "gptj"}),
    data=DataConfig(stdlib=True),
    train=TrainConfig(total_tokens=10**9, warmup_tokens=30_000_000, weight_decay=0.001, plateau=0.5),
    averaging=AveragingConfig(long_run=True, adaptive=True),
)


@pytest.mark.parametrize(
    ("tokens", "warmup", "decay"),
    [(25 * 10**6, 750_000, 0.04), (10**6, 30_000, 0.1), (2 * 10**9, 3e7, 0.0005)],
)
def test_warm_up_and_weight_decay_follow_the_length(tokens, warmup, decay):
    train = Changes(total_tokens=tokens).applied_to(RUN).train
    assert (train.warmup_tokens, train.weight_decay) == pytest.approx((warmup, decay))


def test_added_text_still_restarts_the_rate_of_a_shortened_run():
    added = AddedText(digest="0" * 64, size=1, restart_tokens=500_000)
    assert Changes(total_tokens=10**6, added_text=added).applied_to(RUN).train.warmup_tokens == 500_000


@pytest.mark.parametrize(("name", "bits"), [("adamw", 32), ("adamw", 8), ("muon", 32)])
def test_running_optimizer_applies_a_new_weight_decay_to_matrices_only(name, bits):
    matrix = torch.nn.Parameter(torch.ones(16, 16))
    vector = torch.nn.Parameter(torch.ones(16))
    train = replace(RUN.train, optimizer=name, ramp_steps=1)
    optimizer = FragmentOptimizer([matrix, vector], train, bits=bits, hidden=[True, False])
    optimizer.set_weight_decay(0.1)
    optimizer.set_gradients([torch.zeros(16, 16), torch.zeros(16)])
    optimizer.step(1.0)
    assert (matrix.mean().item(), vector.mean().item()) == pytest.approx((0.9, 1.0))


def test_a_sync_run_changes_only_its_length():
    run = replace(RUN, averaging=AveragingConfig(mode="sync", bits=32))
    assert Changes(total_tokens=10**8).applied_to(run).train == replace(run.train, total_tokens=10**8)
