"""Simulated friends with their own texts. `scripts/faults.py --texts` plays more schedules."""

import pytest

from simulators.faults.evening import play_evening
from swarm.private_data import listing, states
from swarm.private_data.own_rows import OwnRows


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_run_completes_and_each_text_gets_its_epochs(seed):
    outcome = play_evening(seed)
    assert not outcome.problem and outcome.epochs, "\n".join(outcome.log)


@pytest.mark.slow
def test_a_seed_decides_the_evening():
    assert play_evening(1) == play_evening(1)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "name", "result", "event", "problem"),
    [
        (states, "is_in_force", False, "pause", "nobody is gone"),
        (OwnRows, "new_tokens", 0, "replace", "of its epochs"),
        (listing, "personal_text", None, "move", "is there, but"),
    ],
)
def test_a_missing_rule_is_noticed(monkeypatch, place, name, result, event, problem):
    monkeypatch.setattr(place, name, lambda *arguments: result)
    assert any(problem in play_evening(seed, [event]).problem for seed in range(20))
