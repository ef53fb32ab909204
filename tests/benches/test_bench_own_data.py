"""The simulation of friends with different texts."""

import argparse

from benches.own_data import bench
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
