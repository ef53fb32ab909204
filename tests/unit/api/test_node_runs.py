"""How a run counts the steps of several ranks, and which run a script resumes with another number of them."""

import copy
import dataclasses
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn

from swarm.api.loop import loop_run
from swarm.api.loop.data_evidence import DataEvidence
from swarm.api.loop.loop_run import checkpoint_step, draft_run, stored_run
from swarm.api.loop.schedule import BY_STEPS, SwarmSchedule
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.averaging.state import result_size
from swarm.config import AccessConfig
from swarm.errors import ConfigError
from swarm.home.run_store import RunStore


def tensors_of(ranks, rate=0.1):
    model = nn.Linear(4, 4)
    return SharedTensors(model, torch.optim.SGD(model.parameters(), rate), ranks=ranks)


def run_of(ranks, steps, rate=0.1):
    return draft_run(tensors_of(ranks, rate), name=None, steps=steps, round_steps=None, private=True)


def test_a_run_counts_a_batch_for_each_rank():
    run = run_of(4, 1000)
    assert (run.train.total_tokens, run.train.steps, run.averaging.tokens_per_round) == (4000, 1000, 80)


@pytest.mark.parametrize(
    ("ranks", "steps", "rate", "resumes"),
    [
        (1, 1000, 0.1, True),  # the same steps
        (8, 1000, 0.4, True),
        (1, 2000, 0.05, True),  # the same epochs
        (8, 260, 0.2, True),
        (2, 1010, 0.1, False),
        (2, 1000, 0.2, False),
        (8, 10_000, 0.1, False),
        (1, 100, 0.1, False),
        (1, 1000, 0.03, False),
    ],
)
def test_other_ranks_resume_a_run_of_the_same_steps_or_epochs(ranks, steps, rate, resumes, monkeypatch):
    run = run_of(2, 1000)
    monkeypatch.setattr(loop_run, "saved_runs", lambda path: [run])
    assert (stored_run(run_of(ranks, steps, rate), mock.Mock(), None) is run) == resumes


def test_a_checkpoint_keeps_its_share_of_the_run_when_the_steps_change():
    assert checkpoint_step({"swarm_step": 600, "swarm_steps": 1500}, 750) == 300
    assert checkpoint_step({"swarm_step": 600}, 750) == 600 and checkpoint_step({}, 750) == 0


def test_an_open_run_of_a_large_node_allows_a_single_gpu_its_steps():
    state = tensors_of(1).initial_states()[0]
    runs = [dataclasses.replace(run_of(ranks, 1000), access=AccessConfig(join="open")) for ranks in (1, 8)]
    assert [result_size.size_limit(run, state, [16]) for run in runs] == [12.8, 12.8]


def test_a_scheduler_that_accelerate_steps_for_each_rank_is_at_the_position_from_the_first_step(monkeypatch):
    monkeypatch.setattr("swarm.api.loop.schedule.num_ranks", lambda: 4)
    inner = torch.optim.lr_scheduler.LinearLR(tensors_of(4).optimizer, total_iters=400)
    schedule = SwarmSchedule(SimpleNamespace(scheduler=inner, step_with_optimizer=True, split_batches=False), 100)
    schedule.noted_epochs = BY_STEPS
    schedule.move_to(30)
    assert inner.last_epoch == 120 and schedule.own_steps() == 30


@pytest.mark.parametrize(("before", "after"), [(2, 2), (8, 2), (1, 2), (2, 1)])
def test_larger_gradients_show_other_data_only_with_the_same_ranks(before, after, tmp_path):
    model = nn.Linear(4, 1)

    def train(ranks, scale):
        evidence = DataEvidence(RunStore(tmp_path), is_resumed=True, ranks=ranks)
        own = copy.deepcopy(model)
        evidence.watch(own)
        for _ in range(40):
            own.zero_grad()
            (scale * own(torch.ones(1, 4))).sum().backward()
            evidence.check_step(is_last=False, has_local_weights=False)
        evidence.save(0)

    train(before, 1)
    if before != after:
        train(after, 3)
    with pytest.raises(ConfigError, match="other data"):
        train(after, 9)
