"""The shutdown of a large model is slow, which must not be taken for being stuck."""

import threading
from types import SimpleNamespace

import pytest

from swarm.host import operations
from swarm.peer.supervision import shutdown_deadline
from swarm.train.boundary import Boundary


@pytest.fixture
def exits(monkeypatch):
    """The deadline is ten seconds of a clock that only the test moves."""
    exits = []
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(operations, "time", clock)
    monkeypatch.setattr(shutdown_deadline, "SHUTDOWN_DEADLINE_S", 10)
    monkeypatch.setattr(shutdown_deadline, "POLLS", 100_000)
    monkeypatch.setattr(shutdown_deadline, "os", SimpleNamespace(_exit=exits.append))
    monkeypatch.setattr(shutdown_deadline, "faulthandler", SimpleNamespace(dump_traceback=lambda file: None))
    return exits


def work_slowly(monkeypatch, looks=200, advance=operations.advance):
    """Let a second pass, and advance once, for each look at the count."""
    count = operations.count
    has_looked = threading.Semaphore(0)
    has_advanced = threading.Semaphore(0)

    def look():
        has_looked.release()
        has_advanced.acquire(timeout=30)
        return count()

    with monkeypatch.context() as patch:
        patch.setattr(operations, "count", look)
        for _ in range(looks):
            assert has_looked.acquire(timeout=30)
            operations.time.now_s += 1
            advance()
            has_advanced.release()
    has_advanced.release()


def test_a_step_that_advances_has_no_deadline(exits, monkeypatch):
    errors = []
    shutdown_deadline.run_or_exit(lambda: work_slowly(monkeypatch), save=list, report=errors.append)
    assert not errors and not exits


def test_a_stuck_peer_names_its_work_and_exits_only_after_its_slow_checkpoint(exits, monkeypatch):
    has_exited = threading.Event()
    order = []

    def step():
        with operations.track("taking a step"):
            work_slowly(monkeypatch, looks=2, advance=lambda: None)
            operations.time.now_s += 10
            assert has_exited.wait(60)

    def save():
        with operations.track():
            work_slowly(monkeypatch)
        order.append("saved")

    monkeypatch.setattr(shutdown_deadline, "os", SimpleNamespace(_exit=lambda code: has_exited.set()))
    monkeypatch.setattr(shutdown_deadline, "RESCUE_S", 150)
    shutdown_deadline.run_or_exit(step, save=save, report=lambda error: order.append(error.why))
    assert order == ["saved", "it is stuck in taking a step"]


def test_writes_of_rounds_to_the_working_weights_are_progress():
    boundary = Boundary()
    boundary.begin_training()
    boundary.submit(lambda: None)
    with operations.track(topic="writes"):
        boundary.run_pending()
    assert operations.count("writes")
