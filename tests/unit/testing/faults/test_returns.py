"""Under drawn stops, kills, returns and hung passes, every wait names a person and no resumed work is discarded."""

import pytest

from simulators.faults.returns import ReturnScenario, draw_returns
from simulators.faults.scenario import outcome_of
from swarm.averaging.company import LastActivePeers
from swarm.averaging.spares.last_holders import LastHolders
from swarm.peer.health.hang_watch import HangWatch

pytestmark = pytest.mark.slow


def problem_of(seed):
    return outcome_of(draw_returns(seed), kind=ReturnScenario).problem


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "seed",
    [68, 164, 183, 48, 7044, 7152, 7185, 7222, 20225],
    ids=[
        "two return long before the last",
        "a stranger has taken over",
        "a peer without a vote is behind",
        "a twin left later",
        "a copy lacks the last round",
        "a stage joins through its successor",
        "three return before the last",
        "a killed stage meets a newer copy",
        "the last holder waits for another",
    ],
)
def test_invariants_hold(seed):
    assert not problem_of(seed), f"see it with: scripts/faults.py --returns --seed {seed}"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("seed", "safeguard", "harm"),
    [
        (17, (LastActivePeers, "_poll_return", lambda company, statuses: company.release()), "are discarded"),
        (14, (LastHolders, "_may_be_lost", lambda *arguments: True), "training stands still"),
        (174, (HangWatch, "poll", lambda *arguments: None), "training stands still"),
    ],
    ids=["lone return", "lost layers", "hung pass"],
)
def test_schedule_does_harm_only_without_its_safeguard(monkeypatch, seed, safeguard, harm):
    assert not problem_of(seed), f"see it with: scripts/faults.py --returns --seed {seed}"
    monkeypatch.setattr(*safeguard)
    assert harm in problem_of(seed)
