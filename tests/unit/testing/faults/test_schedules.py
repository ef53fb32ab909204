"""Swarms under drawn faults: one history, no work stale or counted twice, nobody waits for ever, no center.

Some thirty of them have every kind of fault. They are the same ones as those of `scripts/faults.py`, which searches
among any number of them and shows one by its seed.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulators.faults.long_schedule import draw_long
from simulators.faults.scenario import KEYS, LAYOUTS, Outcome, outcome_of
from simulators.faults.schedule import Crash, Cut, Freeze, Join, Schedule, Storm, draw

SEEDS = range(0, 1000, 31)
CROWD_SEEDS = range(0, 150, 10)


@pytest.mark.slow
def test_invariants_hold_under_every_schedule() -> None:
    for seed in SEEDS:
        outcome = outcome_of(draw(seed))
        assert not outcome.problem, f"scripts/faults.py --seed {seed}: {outcome.problem}"
        check_figures(outcome)


@pytest.mark.nightly
def test_invariants_hold_with_two_places_per_round() -> None:
    """So that most swarms are crowds, whose peers rotate."""
    for seed in CROWD_SEEDS:
        outcome = outcome_of(draw(seed, places=2))
        assert not outcome.problem, f"scripts/faults.py --places 2 --seed {seed}: {outcome.problem}"
        check_figures(outcome)


HARD = [
    (2520, 64),  # a peer parted from the others, without memory for old versions, averaged with itself faster than they
    # could download what it had (slow_uploads.py)
    (238, 1),  # a peer moved to a version that its donors had just given up, so nobody could tell what of its own was
    # in it (fates.py)
    (9374, 64),  # two that were started again had gone on apart, and neither could tell what was in its own checkpoint
    (11456, 64),  # the same, with a version in between (checkpoint.py: commits)
    (6003, 64),  # a newcomer's only friend died, and all others were parted from it for good: it waits, as it must
    (27526, 64),  # nobody had memory for old versions, and rounds were quicker than downloads (slow_uploads.py)
    (18777, 64),  # what led to a state was asked for one version at a time, and then the state was gone (results.py)
    (7100051, 64),  # a contribution carried the error feedback of a commit that was then undone (ledger.py)
]


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("seed", "places"), HARD)
def test_previously_failing_seeds_pass(seed: int, places: int) -> None:
    outcome = outcome_of(draw(seed, places=places))
    assert not outcome.problem, f"scripts/faults.py --places {places} --seed {seed}: {outcome.problem}"
    check_figures(outcome)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("seed", "liar"),
    [
        (183, False),  # a newcomer's friend was cut off before anybody had committed, and it trusted no other
        (87, False),  # the only contributor to a version was away while the others went on, and neither side moved
        (117, True),  # a liar answered no proposal, and was half of the swarm
        (231, True),  # it alone claimed a fragment that a peer held which had begun the run and was started again
        (351, True),  # peers distrusted each other for rounds that the liar had spoilt
        (467, True),  # histories that part at the start were taken for unrelated
        (743, True),  # a liar's tip was looked at all the time, and that of a peer from the join command never
        (10049, True),  # the same, where looking at it took as long as a download
        (10116, True),  # a newcomer heard a liar first, before any other holder of a fragment
        (10338, True),  # the only one left was in the liar's rounds all the time
    ],
)
def test_seeds_that_split_a_run_pass(seed: int, liar: bool) -> None:
    outcome = outcome_of(draw(seed, liar=liar))
    assert not outcome.problem, outcome.problem


def check_figures(outcome: Outcome) -> None:
    """A schedule in which nothing happens proves nothing."""
    schedule = outcome.schedule
    assert outcome.commits >= outcome.versions >= 1
    assert outcome.tokens_trained > 0
    deadly = any(isinstance(fault, Crash) for fault in schedule.faults)
    parted = any(isinstance(fault, Cut) and fault.for_s is None for fault in schedule.faults)
    assert 0 <= outcome.tokens_lost < outcome.tokens_trained
    assert outcome.tokens_lost <= outcome.tokens_stale or deadly or parted or outcome.left_histories


@pytest.mark.nightly
def test_outcome_is_deterministic_for_a_seed() -> None:
    """Also in a process with another order of sets. In this schedule, a peer with little memory retries its rounds."""
    command = [sys.executable, "scripts/faults.py", "--long", "--seed", "12"]
    environment = os.environ | {"PYTHONHASHSEED": "random"}
    other = subprocess.run(command, cwd=Path(__file__).parents[4], env=environment, capture_output=True, text=True)
    log = outcome_of(draw_long(12), notes=True).log
    assert len(log) > 100 and "\n".join(log) in other.stdout


def test_a_schedule_is_drawn_the_same_each_time_and_is_sound() -> None:
    for seed in range(300):
        schedule = draw(seed)
        assert schedule == draw(seed) and schedule.seed == seed
        count = len(schedule.holds)
        assert len(schedule.little) == len(schedule.every_s) == count <= len(KEYS)
        assert {index for holds in schedule.holds for index in holds} <= set(range(len(LAYOUTS)))
        assert 0 in schedule.holds[0], "the first fragment is held at the start"
        assert [fault.at_s for fault in schedule.faults] == sorted(fault.at_s for fault in schedule.faults)
        assert schedule.until_s > max((fault.at_s for fault in schedule.faults), default=0.0)
        gone = {f.peer for f in schedule.faults if isinstance(f, Crash) and f.back_s is None}
        assert gone < set(range(count)), "somebody is left"


def test_every_kind_of_fault_is_drawn_and_any_peer_is_hit() -> None:
    schedules = [draw(seed) for seed in range(1000)]
    check_kinds(schedules)
    check_kinds([draw(seed) for seed in SEEDS])
    crashes = [fault for schedule in schedules for fault in schedule.faults if isinstance(fault, Crash)]
    assert len({crash.steps for crash in crashes}) == 80, "at any step"


def check_kinds(schedules: list[Schedule]) -> None:
    faults = [fault for schedule in schedules for fault in schedule.faults]
    crashes = [fault for fault in faults if isinstance(fault, Crash)]
    assert {fault.peer for fault in crashes} == set(range(5)), "the first one too"
    assert {type(fault) for fault in faults} == {Crash, Freeze, Cut, Storm, Join}
    assert any(crash.back_s is None for crash in crashes) and any(crash.back_s for crash in crashes)
    assert any(isinstance(fault, Cut) and fault.for_s is None for fault in faults), "some lines are never mended"
    assert {schedule.bits for schedule in schedules} == {4, 8, 32}
    assert any(len(schedule.holds) == 1 for schedule in schedules) and any(s.twice and s.loss for s in schedules)


def test_unmended_cuts_determine_the_sides() -> None:
    def sides(*faults: Cut) -> list[set[int]]:
        return Schedule(
            seed=0,
            holds=((0,),) * 4,
            little=(False,) * 4,
            every_s=(1.0,) * 4,
            bits=4,
            loss=0.0,
            twice=0.0,
            delay_s=0.1,
            faults=faults,
        ).sides()

    assert sides() == [{0, 1, 2, 3}]
    assert sides(Cut(1.0, (0, 1), 5.0)) == [{0, 1, 2, 3}], "it is mended"
    assert sides(Cut(1.0, (0, 1), None)) == [{0, 1}, {2, 3}]
    assert sides(Cut(1.0, (0, 1), None), Cut(2.0, (1, 2), None)) == [{1}, {0}, {2}, {3}]


def test_schedule_has_a_readable_description() -> None:
    text = draw(222).text()
    assert text.startswith("seed 222: ") and "p0 holds fragment 0" in text and "Cut(" in text
    assert all(len(line) < 120 for line in text.splitlines())
