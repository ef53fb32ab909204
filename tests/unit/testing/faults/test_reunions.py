"""No event harms the model, and a complete model changes only if its owner says so (I2)."""

from dataclasses import replace

import pytest

from simulators.faults.reverts import REVERTS
from simulators.faults.scenario import outcome_of
from simulators.faults.schedule import Amend, Crash, Cut, Freeze, Schedule
from tests.seeds import slow
from tests.unit.testing.faults.test_long_schedules import founded, movers, play


def friends(*faults, peers=2, run_s=200.0, **changes) -> Schedule:
    """A private, adaptive run, in which a lone peer's round is 5 % of all tokens."""
    return replace(
        founded(*faults, peers=peers, kept_commits=256),
        **{
            "has_owner": True,
            "is_private": True,
            "adaptive": True,
            "run_s": run_s,
            "rows": (6,),
            "round_s": 2.0,
            "every_s": (0.5,) * peers,
            **changes,
        },
    )


ABSENCES = {
    "split": Cut(12.0, (0,), 50.0),
    "suspended": Freeze(12.7, 1, 0, 50.0),
    "paused": Crash(12.7, 1, 0, 50.0, is_clean=True),
}
FINISHED_BY_A_FRIEND = friends(Cut(12.0, (0,), 40.0), run_s=35.0, peers=4, every_s=(0.1, 1.0, 1.0, 1.0), round_s=1.0)
"""the fast peer finishes the run alone, before the three others"""
BOTH_FINISH = friends(Cut(12.0, (0,), 45.0), run_s=20.0)
AWAY_DURING_A_ROLLBACK = friends(Cut(14.0, (0,), 40.0), Amend(20.0, "rollback"), every_s=(1.0, 0.2))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("absence", ABSENCES)
def test_stale_work_is_discarded_with_one_warning(absence):
    outcome = play(friends(ABSENCES[absence]))
    assert outcome.tokens_lost == outcome.tokens_stale > 0
    assert sum("discarded" in text for text in outcome.warnings) == 1


def test_a_split_of_a_few_rounds_is_stale_if_they_are_a_large_share_of_the_run():
    outcome = play(friends(Cut(12.0, (0,), 30.0), run_s=100.0))
    [left] = [int(line.split()[-2]) for line in outcome.log if " moves from " in line and "leaves 0 " not in line]
    assert left <= 3 and outcome.tokens_stale > 0


def test_a_short_absence_loses_nothing():
    outcome = play(friends(Freeze(12.7, 1, 0, 4.0), run_s=None))
    assert outcome.tokens_lost == 0 and not outcome.warnings


@pytest.mark.nightly
def test_the_larger_side_takes_a_finished_model_unchanged():
    assert movers(play(FINISHED_BY_A_FRIEND)) == {"p1", "p2", "p3"}


@pytest.mark.slow
def test_the_owner_keeps_its_model_if_both_sides_have_finished():
    assert movers(play(BOTH_FINISH)) == {"p1"}


def test_a_friend_that_missed_a_rollback_gives_up_its_longer_history():
    outcome = play(AWAY_DURING_A_ROLLBACK)
    assert movers(outcome) == {"p1"}
    assert len([line for line in outcome.log if " 1 tokens of " in line]) == 1, "only the owner's side rolls back"


@pytest.mark.slow
def test_the_owner_can_continue_a_complete_run():
    complete, continued = (play(friends(fault, run_s=10.0)) for fault in (Cut(25.0, (), 0.0), Amend(25.0, "set")))
    assert continued.versions > complete.versions


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("name", "schedule", "problem"),
    [
        ("stale-work", friends(ABSENCES["split"]), "has stale work"),
        slow("stale-work", friends(ABSENCES["suspended"]), "has stale work"),
        slow("stale-work", friends(ABSENCES["paused"]), "has stale work"),
        ("final-version", friends(Cut(25.0, (), 0.0), run_s=10.0, delay_s=0.3), "changes a complete model"),
        slow("finished-history", FINISHED_BY_A_FRIEND, "leaves a complete model"),
        slow("rolled-back-history", AWAY_DURING_A_ROLLBACK, "has rolled back"),
    ],
)
def test_scenario_fails_without_its_safeguard(name, schedule, problem):
    with REVERTS[name]():
        # some of these problems need a race, which not every seed draws
        assert any(problem in outcome_of(replace(schedule, seed=seed)).problem for seed in range(1, 6))
