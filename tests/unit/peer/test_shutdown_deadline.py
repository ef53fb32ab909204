"""A shutdown that serves a slow transfer is not stuck."""

import threading

from swarm.peer.supervision import shutdown_deadline


def test_deadline_begins_again_while_the_step_advances(monkeypatch):
    monkeypatch.setattr(shutdown_deadline, "SHUTDOWN_DEADLINE_S", 0.01)
    deadlines = threading.Semaphore(0)
    errors = []

    def is_advancing():
        deadlines.release()
        return True

    def step():
        assert all(deadlines.acquire(timeout=30) for _ in range(3))

    shutdown_deadline.run_or_exit(step, save=list, report=errors.append, is_advancing=is_advancing)
    assert not errors
