"""A pass that stands still is reported and ends the peer. A slow one does neither."""

import pytest

from swarm.averaging.gate import Gate
from swarm.events import Bus
from swarm.host import operations
from swarm.peer.health.hang_watch import Computing, HangWatch
from swarm.train.boundary import Boundary


class Peer:
    def __init__(self):
        self.gate = Gate()
        self.events = []
        self.watch = HangWatch(self.gate, Bus(self.events.append))
        self.now = self.cpu_s = 0.0
        self.count = 0

    def works(self, seconds, *, is_running=True, is_usual=True, cores=0.0):
        self.count += 1
        for _ in range(seconds + 1):
            self.now += 1
            self.cpu_s += cores
            self.watch.poll(self.now, Computing(self.count, is_running, is_usual, self.cpu_s))


def test_pass_that_stands_still_is_reported_and_later_ends_the_peer():
    peer = Peer()
    peer.works(1)
    peer.works(100)
    assert not peer.gate.may_serve() and "has stood still for 1:30" in peer.events[0].text and peer.watch.error is None
    peer.works(0)
    assert peer.gate.may_serve() and peer.events[1].is_over

    peer = Peer()
    peer.works(600)
    assert "hangs, so it exits" in peer.watch.error.what


def test_passes_of_a_large_model_are_not_reported_even_if_they_get_slower():
    peer = Peer()
    peer.works(500, is_usual=False)
    for seconds in (500, 1500, 6000):
        peer.works(seconds)
    assert not peer.events and peer.watch.error is None


@pytest.mark.parametrize(
    ("seconds", "kind"),
    [
        (5000, {"is_usual": False, "cores": 2.0}),
        (800, {"cores": 1.0}),
        (500, {"is_usual": False}),
        (5000, {"is_running": False}),
    ],
    ids=["first step on a CPU", "long row on a CPU", "compilation", "waiting for text"],
)
def test_other_long_work_is_not_reported(seconds, kind):
    peer = Peer()
    peer.works(1)
    peer.works(seconds, **kind)
    assert not peer.events


def test_first_pass_that_hangs_ends_the_peer_too():
    peer = Peer()
    peer.works(1200, is_usual=False)
    assert not peer.gate.may_serve() and peer.watch.error is not None


def test_night_of_sleep_during_a_pass_is_no_hang():
    peer = Peer()
    for now in (0.0, 30_000.0, 30_001.0):
        peer.watch.poll(now, Computing(1, is_running=True, is_usual=True))
    assert not peer.events


def test_passes_and_work_at_a_boundary_count_as_computing():
    def look():
        return Computing.now(has_stepped=True, cpu_s=0.0)

    before = look()
    with operations.computing(operations.PASS):
        in_pass = look()
        at_boundary = Boundary().submit(look).result()
    assert (before.is_running, in_pass.is_running, in_pass.is_usual) == (False, True, True)
    assert at_boundary.is_running and not at_boundary.is_usual
    assert look().count > in_pass.count and not look().is_running
