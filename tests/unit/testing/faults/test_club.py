"""Friends who take turns lose no cleanly stopped work, and each of their waits names a person."""

import pytest

from simulators.faults.club import ClubScenario, draw_club
from simulators.faults.scenario import outcome_of
from swarm.averaging.takeover import Takeover

pytestmark = pytest.mark.slow


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("seed", [5, 1, 24, 48, 116])
def test_invariants_hold(seed):
    outcome = outcome_of(draw_club(seed), kind=ClubScenario)
    assert not outcome.problem, f"see it with: scripts/faults.py --club --seed {seed}"
    assert outcome.counts["models handed on"]


@pytest.mark.nightly
def test_a_takeover_without_the_model_is_noticed(monkeypatch):
    monkeypatch.setattr(Takeover, "_has_model_of", lambda takeover, rest: True)
    assert "are discarded" in outcome_of(draw_club(5), kind=ClubScenario).problem
