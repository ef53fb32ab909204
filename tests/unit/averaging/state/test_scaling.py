"""How an adaptive run follows its contributors."""

import dataclasses

import pytest
import torch
from blake3 import blake3

from swarm.averaging.methods import method_of
from swarm.averaging.methods.fine_tune import whitens
from swarm.averaging.state import outer_step, policy, scaling, whitening
from swarm.averaging.state.contributor_history import updated_history
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import fragment_layout
from swarm.config import LoraConfig
from swarm.errors import ConfigError
from swarm.model.fragments import FragmentSpec, TensorSpec


@pytest.fixture
def run(make_run):
    plain = make_run({"total_tokens": 200_000}, tokens_per_round=1000, bits=2, last_bits=2)
    return dataclasses.replace(plain, averaging=dataclasses.replace(plain.averaging, adaptive=True))


def equal(peers, tokens=1000):
    return {f"peer-{number}": tokens for number in range(peers)}


def with_steps(run, steps):
    train = dataclasses.replace(run.train, sequence_length=50, batch_sequences=2, total_tokens=100 * steps)
    return dataclasses.replace(run, train=train)


def advance(run, state, contributions):
    return outer_step.advance(run, state, contributions, torch.ones(4), None)


def test_parallelism_is_the_swarms_speed_over_that_of_its_fastest_peer():
    assert [scaling.parallelism(tokens) for tokens in ([], [0], [7], [5] * 4, [4, 2, 1, 1])] == [1, 1, 1, 4, 2]


def test_a_lone_peer_trains_like_a_plain_loop(run):
    state = initial_state(0, torch.zeros(4), outer_step.num_buffers(run))
    for version in (1, 2, 3):
        state = advance(run, state, {"me": 1000})
        assert state.weights.tolist() == [-version] * 4 and state.tokens == 1000 * version and state.buffers == ()
        assert outer_step.inner_rate(run, 5000, state.contributor_history) == outer_step.learning_rate(run, 5000)
        assert not whitens(state.contributor_history)
    assert [policy.round_bits(run, 0, alone=alone) for alone in (True, False)] == [8, 2]
    assert policy.max_bits(run) == 8, "memory is planned for it"


def test_each_friend_shortens_the_run_by_less_than_the_one_before(run):
    run = with_steps(run, 10**8)
    progress = [sum(method_of(run).pace.progress(equal(peers, 10**6)).values()) for peers in range(1, 65)]
    gains = [later - earlier for earlier, later in zip([0, *progress], progress, strict=False)]
    assert gains == sorted(gains, reverse=True) and gains[-1] > 0
    assert progress[1] >= 1.7e6 and progress[3] >= 3e6 and progress[7] >= 4e6
    assert sum(method_of(run).pace.progress({"gpu": 3000, "one": 100, "two": 100}).values()) > 3000


@pytest.mark.parametrize("peers", [2, 4, 16])
def test_the_step_of_a_swarm_grows_as_its_progress_does(run, peers):
    first = advance(run, initial_state(0, torch.zeros(4), 0), equal(peers))
    second = advance(run, first, equal(peers))
    inner = outer_step.inner_rate(run, 5000, first.contributor_history) / outer_step.learning_rate(run, 5000)
    outer = float(first.weights[0] - second.weights[0])
    assert inner * outer == pytest.approx((second.tokens - first.tokens) / 1000, rel=0.01)
    assert whitens(first.contributor_history)
    assert -float(first.weights[0]) < inner * outer, "the first round is not whitened, and takes a shorter step"
    assert sum(second.credit.values()) == second.tokens


@pytest.mark.parametrize(
    "lora, tokens, speed_up",
    [
        (True, 1000, 25 / 7),
        (True, 5000, 2),
        (True, 20_000, 1),
        (True, 50_000, 1),
        (False, 5000, 40 / 13),
        (False, 15_000, 2),
    ],
)
def test_long_rounds_shrink_progress_and_both_rates_together(run, lora, tokens, speed_up):
    model = dataclasses.replace(run.model, source="a/b", config=None, lora=LoraConfig() if lora else None)
    damped = with_steps(dataclasses.replace(run, model=model), 2000)
    first = advance(damped, initial_state(0, torch.zeros(4), 0), equal(4, tokens))
    second = advance(damped, first, equal(4, tokens))
    inner = method_of(damped).inner_scale(first.contributor_history)
    outer = float(first.weights[0] - second.weights[0])
    assert [inner * outer, first.tokens / tokens] == pytest.approx([speed_up] * 2, rel=0.01)
    assert 1 <= inner <= outer


@pytest.mark.parametrize(
    "steps, peers, speed_up, inner",
    [
        (10, 4, 1, 1),
        (172, 2, 1.36, 1.3),
        (172, 4, 1.65, 1.55),
        (172, 48, 2.06, 1.89),
        (273, 4, 2.23, 1.92),
        (400, 4, 2.8, 2.12),
        (800, 4, 40 / 13, 1.52),
        (8000, 4, 40 / 13, 1.52),
    ],
)
def test_a_short_run_gains_less_and_mostly_through_the_inner_rate(run, steps, peers, speed_up, inner):
    short = with_steps(run, steps)
    first = advance(short, initial_state(0, torch.zeros(4), 0), equal(peers, 400))
    outer = float(first.weights[0] - advance(short, first, equal(peers, 400)).weights[0])
    found = method_of(short).inner_scale(first.contributor_history)
    assert [first.tokens / 400, found * outer, found] == pytest.approx([speed_up, speed_up, inner], rel=0.01)


@pytest.mark.parametrize(
    "steps, factors",
    [(80, (0.99, 1.01)), (400, (0.75, 4 / 3)), (800, (0.277, 2.675))],
)
def test_a_short_run_is_whitened_less(run, steps, factors):
    run = with_steps(run, steps)
    layout = fragment_layout(FragmentSpec(0, (0, 1), (TensorSpec("w", (16, 16), False),)))
    singular, history = torch.tensor([10.0] + [1.0] * 15), updated_history((), 1, equal(4))
    drift = singular.diag().flatten()
    sent = whitening.fit(layout, drift, method_of(run).whitening(0, history))[0].apply(drift)[:]
    assert (sent.view(16, 16).diagonal() / singular)[:2].tolist() == pytest.approx(factors, rel=0.01)


def test_a_commit_switches_a_state_to_blake3(run):
    state = advance(run, initial_state(0, torch.zeros(4), 0), equal(2))
    assert state.chunk_hashes == blake3(state.weights.numpy().tobytes()).digest()
    assert b"chunk_hash" in state.control.canonical()


@pytest.mark.parametrize(
    "pending, tokens, is_due",
    [
        ([999, 999, 999], 0, False),
        ([1000, 1], 0, True),
        ([9999, 0], 0, False),
        ([10_000, 0], 0, True),
        ([400, 400], 199_500, True),
        ([200, 200], 199_500, False),
        ([300, 300], 200_000, False),
    ],
)
def test_a_round_is_due_by_the_fastest_peer_or_at_the_end(run, pending, tokens, is_due):
    assert method_of(run).pace.is_round_due(pending, fragment=0, version=3, tokens=tokens) == is_due


@pytest.mark.parametrize("key, value", [("whiten", True), ("outer_momentum", 0.5), ("outer_learning_rate", 2.0)])
def test_a_key_that_the_run_would_ignore_is_refused(run, key, value):
    with pytest.raises(ConfigError, match=f"averaging.{key} cannot be set"):
        dataclasses.replace(run, averaging=dataclasses.replace(run.averaging, **{key: value}))
