"""The simulation of friends with different texts."""

import argparse

from benches.own_data import bench
from benches.own_data.evening import with_wrong_answers
from benches.public_tasks import Task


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


def test_the_cases_have_the_rows_that_they_claim():
    texts = [[(f"{word}?", f"{word} {number}") for number in range(100)] for word in "abc"]
    large, small = bench.people_of("20:1", *texts)
    [pooled] = bench.people_of("pooled-20:1", *texts)
    assert len(large.rows) == 20 * len(small.rows) and pooled.rows == large.rows + small.rows
    assert sum(row != right for row, right in zip(with_wrong_answers(texts[0]), texts[0], strict=True)) == 20
