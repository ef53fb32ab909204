"""Schedules with amendments and with liars that take part in rounds. Each also fails without its safeguard."""

from dataclasses import replace

import pytest

from simulators.faults.long_schedule import STEP_TOKENS, draw_long
from simulators.faults.reverts import REVERTS
from simulators.faults.scenario import outcome_of
from simulators.faults.schedule import CRUMBS, LIES, WRONG_RESULTS, ZEROS, Amend, Crash, Cut, Infiltrate, Schedule
from tests.seeds import slow
from tests.unit.testing.faults.stored import stored_schedule
from tests.unit.testing.faults.test_long_schedules import founded


def newest(*faults, peers=3, **changes) -> Schedule:
    options = {"step_tokens": STEP_TOKENS, "rows": (6,), "round_s": 1.5, **changes}
    return replace(founded(*faults, peers=peers), **options)


CRUMB_KEYS = [Infiltrate(9.0, CRUMBS)] * 4
STORIES = {
    "result-size": (newest(Infiltrate(9.0, WRONG_RESULTS, 5.0), Cut(22.0, (), 0.0), rows=(24,)), "a wrong result"),
    "used-tokens": (newest(Infiltrate(9.0, ZEROS), Cut(14.0, (), 0.0), peers=2), "came with zeros"),
    "negligible-keys": (newest(*CRUMB_KEYS, Cut(45.0, (), 0.0), peers=2), "next to nothing"),
    "idle-keys": (newest(*CRUMB_KEYS, Cut(18.0, (0,), 45.0, with_insiders=True)), "goes back"),
    "colleagues": (newest(Crash(9.0, 0, 0, 30.0), Cut(38.0, (0,), 12.0)), "I3"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STORIES)
def test_scenario_keeps_the_invariants(name: str) -> None:
    assert not outcome_of(STORIES[name][0]).problem


@pytest.mark.parametrize("name", [name if name == "used-tokens" else slow(name) for name in STORIES])
def test_scenario_fails_without_its_safeguard(name: str) -> None:
    schedule, problem = STORIES[name]
    with REVERTS[name]():
        assert problem in outcome_of(schedule).problem


FINDING_SEEDS = {
    "one-history": 1,
    "left-history": 0,
    "no-rollback": 1,
    "few-reducers": 1,
    "committee": 15,
    "kept-shares": 21,
    "rollback-votes": 224,
}
TESTED_ELSEWHERE = {"stale-work", "final-version", "finished-history", "rolled-back-history", "refused-commit"}
"""in test_reunions.py, and the last one in tests/unit/averaging/test_follow.py"""


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in REVERTS if name not in {*STORIES, *TESTED_ELSEWHERE}])
def test_a_drawn_schedule_finds_each_missing_safeguard(name: str) -> None:
    with REVERTS[name]():
        assert outcome_of(stored_schedule(FINDING_SEEDS[name])).problem


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [137, 173, 224, 332, 415, 651, 970, 1001, 2053])
def test_schedules_that_have_found_a_bug_hold(seed: int) -> None:
    assert not outcome_of(stored_schedule(seed)).problem


@pytest.mark.slow
def test_a_rollback_that_was_signed_during_a_partition_holds_on_both_sides_of_an_adaptive_run() -> None:
    faults = Cut(14.0, (0,), 15.0), Amend(18.0, "rollback")
    outcome = outcome_of(newest(*faults, has_owner=True, adaptive=True, ends_with_stop=True))
    assert not outcome.problem
    assert {line.split()[1][:2] for line in outcome.log if "discards its drift" in line} == {"p0", "p1", "p2"}


@pytest.mark.slow
def test_solo_training_after_a_crash_is_kept_despite_higher_credit_elsewhere() -> None:
    outcome = outcome_of(newest(Crash(16.5, 0, 0, 80.0), Cut(95.0, (0,), 10.0), peers=3, round_s=1.0))
    assert not outcome.problem and outcome.left_histories == 1


def test_drawn_schedules_have_every_lie_and_amendment() -> None:
    schedules = [draw_long(seed, liar=True) for seed in range(60)]
    faults = [fault for schedule in schedules for fault in schedule.faults]
    assert {fault.lie for fault in faults if isinstance(fault, Infiltrate)} == set(LIES)
    assert {fault.kind for fault in faults if isinstance(fault, Amend)} == {"set", "rollback", "stop"}
    assert {(schedule.adaptive, schedule.liar) for schedule in schedules} >= {(True, False), (False, True)}


@pytest.mark.slow
def test_a_version_that_a_stranger_claims_is_not_announced_as_used():
    outcome = outcome_of(newest(Crash(25.0, 2, 0, None), liar=True))
    assert not outcome.problem and not [text for text in outcome.warnings if "it is used" in text]
