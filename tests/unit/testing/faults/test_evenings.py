"""Simulated friends with their own texts. `scripts/faults.py --texts` plays more schedules."""

import pytest

from swarm.averaging.texts import listing, states
from swarm.participant.text.own_rows import OwnRows
from swarm.testing.faults.evening import play_evening
from tests.seeds import seeds


@pytest.mark.parametrize("seed", seeds(60, always=6))
def test_the_run_completes_and_each_text_gets_its_epochs(seed):
    outcome = play_evening(seed)
    assert not outcome.problem and outcome.epochs, "\n".join(outcome.log)


def test_a_seed_decides_the_evening():
    assert play_evening(1) == play_evening(1)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("place", "name", "result", "problem"),
    [
        (states, "is_in_force", False, "nobody is gone"),
        (OwnRows, "new_tokens", 0, "of its epochs"),
        (listing, "personal_text", None, "is there, but"),
    ],
)
def test_a_missing_rule_is_noticed(monkeypatch, place, name, result, problem):
    monkeypatch.setattr(place, name, lambda *arguments: result)
    assert any(problem in play_evening(seed).problem for seed in range(60))
