"""Absences and partitions that outlast what peers remember: one history in the end, and never a rollback."""

from dataclasses import replace

import pytest

from simulators.faults.long_schedule import KEPT_COMMITS, MAX_PEERS, draw_long
from simulators.faults.scenario import Outcome, outcome_of
from simulators.faults.schedule import Crash, Cut, Fault, Freeze, Join, Schedule
from swarm.averaging.commits.history import KEPT_COMMITS as REAL_KEPT_COMMITS
from tests.seeds import some
from tests.unit.testing.faults.stored import stored_schedule

AWAY_AT_S = 16.0
FOUND_BUGS = {
    10: "a copy from an earlier split counted as a copy of two later commits",
    190: "two peers continued from old checkpoints, and their fork happened to give one of them its earlier credit",
    262: "a committed contribution was displaced by 150 failed ones, and counted twice; a peer went back a version",
    1695: "the only request for a credit table was lost during a download",
    2243: "only one side of a fork still counted a key that had trained before it, and neither side moved",
    3147: "four peers continued from old checkpoints, and one left their history without a copy",
    3530: "a peer never followed 16 others, because they had all moved on whenever it had compared the histories",
    4325: "a peer returned to its history by way of two others, had forgotten a commit of it, and counted that twice",
    4559: "exactly half the voters refused a peer's last commit, and it waited for more than half before undoing it",
}


def founded(*faults: Fault, peers: int = 4, kept_commits: int = KEPT_COMMITS) -> Schedule:
    """p0 starts a run with about a commit a second, and the others join through it."""
    return Schedule(
        seed=1,
        holds=((0,),) * peers,
        little=(False,) * peers,
        every_s=(1.0,) * peers,
        bits=32,
        loss=0.0,
        twice=0.0,
        delay_s=0.02,
        faults=(*(Join(2.0, peer) for peer in range(1, peers)), *faults),
        kept_commits=kept_commits,
        round_s=0.8,
    )


def play(schedule: Schedule) -> Outcome:
    outcome = outcome_of(schedule)
    assert not outcome.problem, outcome.problem
    return outcome


def movers(outcome: Outcome) -> set[str]:
    """The peers that left commits behind for another history."""
    return {line.split()[1][:2] for line in outcome.log if " moves from " in line and "leaves 0 " not in line}


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("kept_commits", "away_s"), [(KEPT_COMMITS, 15.0), (REAL_KEPT_COMMITS, 300.0)])
def test_a_founder_that_starts_before_its_network_rolls_nobody_back(kept_commits: int, away_s: float) -> None:
    outcome = play(
        founded(Crash(AWAY_AT_S, 0, 0, away_s), Cut(AWAY_AT_S + away_s - 1, (0,), 15.0), kept_commits=kept_commits)
    )
    assert movers(outcome) == {"p0"} and outcome.left_histories == 1
    assert outcome.versions > kept_commits + AWAY_AT_S


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("kept_commits", "apart_s"), [(KEPT_COMMITS, 45.0), (REAL_KEPT_COMMITS, 850.0)])
def test_both_sides_of_a_long_partition_come_together(kept_commits: int, apart_s: float) -> None:
    schedule = founded(Cut(AWAY_AT_S, (0,), apart_s), peers=3, kept_commits=kept_commits)
    outcome = play(schedule)
    assert movers(outcome) == {"p0"} and outcome.left_histories == 1
    assert outcome.commits - outcome.versions > kept_commits, "the smaller side made that many commits, too"


def test_a_founder_that_crashed_before_its_first_checkpoint_follows_its_friend() -> None:
    """It remembers nobody, but the friend's commits carry its own signature."""
    schedule = founded(Crash(8.0, 0, 0, 12.0), Cut(19.0, (0,), 13.0), peers=2, kept_commits=REAL_KEPT_COMMITS)
    assert movers(play(schedule)) == {"p0"}


@pytest.mark.slow
def test_two_peers_that_wake_up_offline_follow_the_one_that_kept_training() -> None:
    asleep = [Freeze(AWAY_AT_S, peer, 0, 60.0) for peer in (0, 1)]
    assert movers(play(founded(*asleep, Cut(AWAY_AT_S + 1, (0, 1), 70.0), peers=3))) == {"p0", "p1"}


@pytest.mark.slow
def test_one_fast_peer_that_was_cut_off_follows_the_three_others() -> None:
    schedule = replace(founded(Cut(AWAY_AT_S, (0,), 40.0)), every_s=(0.1, 1.0, 1.0, 1.0))
    assert movers(play(schedule)) == {"p0"}


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("steps", some(range(0, 120, 24), always=1))
def test_a_pause_at_any_moment_loses_no_token(steps: int) -> None:
    assert play(founded(Crash(10.0, 1, steps, 3.0, is_clean=True), peers=2)).tokens_lost == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_drawn_schedules_hold(seed: int) -> None:
    liar = seed % 3 == 2
    outcome = outcome_of(draw_long(seed, liar=liar))
    assert not outcome.problem, f"scripts/faults.py --long --seed {seed}: {outcome.problem}"
    assert outcome.versions > 1


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", FOUND_BUGS)
def test_schedules_that_have_found_a_bug_hold(seed: int) -> None:
    assert play(stored_schedule(seed)).versions > 1


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("versions", "expected"), [(4, ""), (15, "I3: not within 60 s: versions")])
def test_each_fragment_must_advance_from_its_own_version(versions: int, expected: str) -> None:
    """The second fragment is trained slowly, and falls ever further behind the first."""
    schedule = replace(founded(), holds=((0,), (0,), (1,), (1,)), rows=(6, 6), every_s=(0.5, 0.5, 5.0, 5.0))
    problem = outcome_of(replace(schedule, faults=(Cut(10.0, (), 1.0),), round_s=3.0, steady_versions=versions)).problem
    assert problem.partition(" [")[0] == expected


def test_drawn_schedules_resemble_default_runs_and_cover_all_sizes_and_limits() -> None:
    schedules = [draw_long(seed) for seed in range(1000)]
    assert schedules[7] == draw_long(7)
    assert sum(one.is_private and one.adaptive and len(one.holds[0]) > 1 for one in schedules) > 800
    assert any(schedule.is_private and schedule.run_s for schedule in schedules)
    assert max(len(schedule.holds) for schedule in schedules) == MAX_PEERS
    assert any(max(schedule.every_s) >= 30 * min(schedule.every_s) for schedule in schedules)
    cuts = [fault.for_s / s.round_s for s in schedules for fault in s.faults if isinstance(fault, Cut) and fault.for_s]
    assert max(cuts) > 4 * KEPT_COMMITS, "longer than digests are kept"
