from dataclasses import replace

import pytest
import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import fragment_layout
from swarm.config import run_from_dict
from swarm.errors import ConfigError
from swarm.model.specs import FragmentSpec, TensorSpec
from swarm.train.optim.long_run_defaults import with_long_run_defaults

TOTAL = 10_000_000
ROUND = 8192
TENSORS = (
    TensorSpec("embedding", (16, 16), False, is_by_token=True),
    TensorSpec("head", (16, 16), False, is_by_token=True, is_lm_head=True),
    TensorSpec("matrix", (16, 16), False, is_hidden_matrix=True),
    TensorSpec("norm", (16,), True),
)
LAYOUT = fragment_layout(FragmentSpec(0, (0, 1), TENSORS))


def run_of(total=TOTAL, *, adaptive=True, **changes):
    document = {
        "name": "long",
        "model": {"config": {"model_type": "gptj"}},
        "data": {"stdlib": True},
        "train": {"total_tokens": total, "plateau": 0.4, "final_learning_rate": 0.0},
        "averaging": {"adaptive": adaptive, "long_run": True, "tokens_per_round": ROUND},
    }
    return run_from_dict(document | changes, origin="test")


def commit(run, state, peers):
    """The next state, and how far an average of 1 has moved each tensor."""
    tokens = {f"peer-{number}": ROUND for number in range(peers)}
    new = outer_step.advance(run, state, tokens, torch.ones(LAYOUT.numel), LAYOUT)
    return new, {name: float(values.mean()) for name, values in LAYOUT.views(state.weights - new.weights)}


def steady(run, peers):
    weights = torch.arange(float(LAYOUT.numel))  # the rounding of the momentum draws its noise from them
    state = initial_state(0, weights, outer_step.num_buffers(run))
    for _ in range(50):
        state, moved = commit(run, state, peers)
    return state, moved


@pytest.mark.parametrize("adaptive", [True, False])
def test_matrices_move_by_the_speed_up_and_vectors_by_the_plain_average(adaptive):
    run = run_of(adaptive=adaptive)
    state, _ = steady(run, 8)
    inner = outer_step.inner_rate(run, state.tokens, state.contributor_history) / run.train.learning_rate
    start = state
    for _ in range(200):  # the rounding of the momentum is right only on average
        state, _ = commit(run, state, 8)
    moved = {name: float(values.mean()) / 200 for name, values in LAYOUT.views(start.weights - state.weights)}
    assert inner * moved["matrix"] == pytest.approx(5.71, rel=0.02)
    assert inner == pytest.approx(5.71**0.25, abs=0.01)
    assert moved["norm"] == 1
    assert moved["embedding"] == pytest.approx(moved["matrix"], rel=0.03)
    assert moved["head"] == pytest.approx(1 + (moved["matrix"] - 1) / 4, rel=0.02)


def test_a_peer_that_is_left_alone_has_no_momentum():
    run = run_of()
    state, _ = steady(run, 8)
    new, moved = commit(run, state, 1)
    assert moved == pytest.approx({"embedding": 1, "head": 1, "matrix": 1, "norm": 1})
    assert not new.buffers[0].any()


def test_the_decay_lowers_only_the_inner_rate():
    run = run_of()
    state, _ = steady(run, 8)
    late = replace(state, tokens=TOTAL * 85 // 100)
    assert outer_step.learning_rate(run, late.tokens) == pytest.approx(1e-3 / 4)
    assert outer_step.inner_rate(run, late.tokens, late.contributor_history) == pytest.approx(1.546e-3 / 4, rel=0.01)
    assert method_of(run).momentum(late, [ROUND] * 8) == method_of(run).momentum(state, [ROUND] * 8)


@pytest.mark.slow
def test_keys_that_would_have_no_effect_are_refused():
    with pytest.raises(ConfigError, match=r"muon_momentum needs train\.optimizer muon"):
        with_long_run_defaults(run_of(averaging={}, train={"muon_momentum": 0.5}), [], is_pretrained=True)
    with pytest.raises(ConfigError, match="vector_rate needs a model without adapters"):
        run_of(model={"source": "a/b", "lora": {}}, averaging={}, train={"vector_rate": 0.5})


def test_a_round_after_an_outage_is_not_amplified():
    run = run_of()
    state, _ = steady(run, 8)
    assert method_of(run).momentum(state, [ROUND] * 8) > 0.7
    assert method_of(run).momentum(state, [TOTAL // 20] * 8) == 0


def test_a_longer_run_gains_more_from_many_peers():
    speed_ups = [method_of(run_of(total)).pace.speed_up([ROUND] * 48) for total in (10**7, 10**8, 10**9)]
    assert speed_ups == pytest.approx([7.8, 24.7, 37.4], abs=0.1)


def test_extending_a_run_on_its_plateau_keeps_the_learning_rate():
    rates = [outer_step.learning_rate(run_of(), TOTAL * percent // 100) for percent in (10, 40, 70, 100, 110)]
    assert rates == pytest.approx([1e-3, 1e-3, 5e-4, 0, 0])
    assert outer_step.learning_rate(run_of(3 * TOTAL), TOTAL * 4 // 10) == 1e-3


@pytest.mark.parametrize(
    "changes",
    [
        {"model": {"source": "some/model", "lora": {}}},
        {"averaging": {"long_run": True, "outer_momentum": 0.5}},
        {"averaging": {"long_run": True, "mode": "sync", "bits": 32}},
    ],
)
def test_settings_that_a_long_run_cannot_have_are_refused(changes):
    with pytest.raises(ConfigError, match="long_run"):
        run_of(**changes)
