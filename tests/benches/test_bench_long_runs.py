"""The verdict of `bench.py soak` on made-up logs, and `bench.py liars` at its smallest."""

import argparse

import pytest
from benches.quality import liars
from benches.soak.verdict import judge


def log_of(*, leak=0, litter=0, agrees=True, digest="a"):
    """An hour; `leak` and `litter`: bytes of memory and disk that are added each second."""
    log = [{"kind": "begin", "at_s": 10}, {"kind": "end", "at_s": 20, "incident": "crash"}]
    log += [{"kind": "agreed", "at_s": 50}] * agrees
    for at_s in range(60, 3600, 15):
        peer = {
            "number": 0,
            "ready_at_s": 0.0,
            "is_training": True,
            "memory": 5 * 10**8 + leak * at_s,
            "checkpoints": 9,
            "left_histories": 1,
            "disk": {"logs": 500 * at_s, "other": 10**6 + litter * at_s},
        }
        log.append({"kind": "sample", "at_s": at_s, "cores": 0.2, "peers": [peer]})
    log.append({"kind": "amendment", "at_s": 3600, "text": "stopped"})
    return log + [{"kind": "final", "heads": [[7, one]], "amendments": [["stopped"]]} for one in ("a", digest)]


@pytest.mark.parametrize(
    ("changes", "failing"),
    [
        ({}, None),
        ({"agrees": False}, 0),
        ({"digest": "b"}, 1),
        ({"leak": 10_000}, 2),
        ({"litter": 100}, 3),
    ],
)
def test_each_fault_fails_its_own_check(changes, failing):
    assert [finding.passed for finding in judge(log_of(**changes))[:4]] == [number != failing for number in range(4)]


def test_an_interrupted_run_fails():
    assert judge(log_of()[:-2])[1].passed is False


@pytest.mark.slow
def test_zeros_get_next_to_no_credit_and_copies_get_their_share():
    options = argparse.Namespace(quick=True, honest=3, liars=1, ways=["zeros", "copies"])
    result = liars.measure(options)
    honest, zeros, copies = result["rows"]
    assert honest["loss"] < 3 and zeros["loss"] == pytest.approx(honest["loss"], rel=0.02)
    assert zeros["credit"] < 0.13 and copies["credit"] > 0.2, "the last round is an eighth of this short run"
    assert "NO" not in liars.table(result)
