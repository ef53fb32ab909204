"""The simulation of friends with different texts."""

import argparse

import pytest
from benches.own_data import bench
from benches.own_data.evening import with_wrong_answers
from benches.own_data.simulated import Friends
from benches.public_tasks import Task

from tests.unit.inference.support import adapted


@pytest.mark.slow
def test_a_slow_friend_lengthens_the_run_and_is_not_clipped(tmp_path):
    rows = [[(f"{word} number {number}", word) for number in range(40)] for word in ("river", "garden", "bird")]
    tasks, options = [Task(one, one[:2]) for one in rows], argparse.Namespace(model=bench.MODEL, real=None)
    found = {}
    for case in "pooled", "fast-owner":
        (tmp_path / case).mkdir()
        found[case] = [bench.play(options, tasks, case, 0, tmp_path / case)]
    [pooled], [friends] = found.values()
    assert friends["tokens"] > pooled["tokens"] and friends["counted"] == 1
    assert "| fast-owner |" in bench.table(found)


@pytest.mark.parametrize("case", ["shared", "returns", bench.LATE_CASES[0]])
def test_friends_come_and_go(tmp_path, case):
    adapted(tmp_path / "model")
    rows = [[(f"{word} number {number}", word) for number in range(20)] for word in ("river", "garden", "bird")]
    people = bench.people_of(case, *rows)
    with Friends(str(tmp_path / "model"), people, tmp_path, share_text=case == "shared", seed=0) as swarm:
        swarm.run_until(0.3)
        if case == "returns":
            swarm.leave(bench.LEAVER)
            swarm.wait()
            assert swarm.progress < 1
            swarm.resume(bench.LEAVER)
        swarm.run_until(1)
        swarm.admit_latecomers()
        swarm.run_until(1)
        assert [len(state.credit) for state in swarm.states] == [len(people)] * swarm.run.fragments


def test_the_cases_have_the_rows_that_they_claim():
    texts = [[(f"{word}?", f"{word} {number}") for number in range(100)] for word in "abc"]
    large, small = bench.people_of("20:1", *texts)
    [pooled] = bench.people_of("pooled-20:1", *texts)
    assert len(large.rows) == 20 * len(small.rows) and pooled.rows == large.rows + small.rows
    assert sum(row != right for row, right in zip(with_wrong_answers(texts[0]), texts[0], strict=True)) == 20
