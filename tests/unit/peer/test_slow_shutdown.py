"""The shutdown of a large model is slow, which must not be taken for being stuck."""

import math
import threading
from functools import partial
from types import SimpleNamespace

from swarm.participant.base import BaseParticipant, PeerPhase
from swarm.peer.supervision import shutdown_deadline
from swarm.train.loop.boundary import Boundary


def test_writes_of_rounds_to_the_working_weights_are_progress():
    saving = SimpleNamespace(is_writing=lambda: False)
    peer = SimpleNamespace(boundary=Boundary(), _handing_over_at=-math.inf, _paused=None, _saving=saving)
    peer._progress_times = partial(BaseParticipant._progress_times, peer)
    peer.phase = PeerPhase.STOPPED
    peer.boundary.begin_training()
    peer.boundary.submit(lambda: None)
    assert not BaseParticipant.is_handing_over(peer)
    peer.boundary.run_pending()
    assert BaseParticipant.is_handing_over(peer)
    peer.phase = PeerPhase.LEAVING
    assert not BaseParticipant.is_handing_over(peer), "a trainer that ignores the stop still writes rounds"


def test_stuck_peer_exits_only_after_its_slow_checkpoint(monkeypatch):
    polls = threading.Semaphore(0)
    has_exited = threading.Event()
    advances = iter([False])
    order = []

    def is_advancing():
        polls.release()
        return next(advances, True)

    def save():
        if all(polls.acquire(timeout=10) for _ in range(4)):
            order.append("saved")

    def exit_process(code):
        order.append("exited")
        has_exited.set()

    monkeypatch.setattr(shutdown_deadline, "SHUTDOWN_DEADLINE_S", 0.01)
    monkeypatch.setattr(shutdown_deadline, "RESCUE_S", 0.01)
    monkeypatch.setattr(shutdown_deadline, "os", SimpleNamespace(_exit=exit_process))
    shutdown_deadline.run_or_exit(has_exited.wait, save=save, report=lambda error: None, is_advancing=is_advancing)
    assert order == ["saved", "exited"]
