"""`bench.py many` in small: real peers, several to a process, all meet and lose nobody. 64 of them: by command."""

import subprocess
import sys
from pathlib import Path

import bench
import pytest
from benches.scale import many


def measure(options):
    return many.measure(bench.make_parser().parse_args(["many", *options.split()]))


@pytest.mark.slow
def test_peers_beyond_the_seats_stand_by():
    found = measure("--peers 7 --processes 2 --seats 3 --versions 8 --round-s 2 --demo-fragments 2 --slow-clocks 2")
    assert found["settled"] and found["heads"] == found["truths_of_a_version"] == 1
    assert found["dormant"] == 2 and found["lost_tokens"] == 0 and found["contributors"]["min"] <= 3
    assert (found["dht_count"]["peers"], found["dht_count"]["error"]) == (7, 0)


def test_records_expire_by_the_slowed_clock():
    script = """
import time
from benches.scale.slow_clocks import slow_clocks
from hivemind.dht.storage import DHTLocalStorage
slow_clocks(10, since=time.monotonic() - 1000)
assert DHTLocalStorage().store("key", b"value", time.time() + 60)
"""
    subprocess.run([sys.executable, "-c", script], check=True, cwd=Path(bench.__file__).parent)


@pytest.mark.parametrize("places", [64, 3])
def test_five_peers_in_two_processes_form_rounds_and_leave_nothing_behind(places):
    """With three places two come along with others (party.py)."""
    found = measure(f"--peers 5 --processes 2 --seconds 4 --round-s 1 --places {places} --seed 1")
    assert found["settled"] and found["heads"] == found["truths_of_a_version"] == 1
    assert found["lost_tokens"] == found["left_behind"] == found["pending_tokens"] == 0
    assert found["committed_tokens"] == found["trained_tokens"] > 0 and found["rounds"] > 0
    assert found["contributors"]["max"] == 5
