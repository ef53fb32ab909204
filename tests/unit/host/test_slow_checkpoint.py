"""A command waits for a running peer's checkpoint for as long as that advances."""

import contextlib
import threading

import pytest

from swarm.errors import SwarmError
from swarm.home import control_socket
from swarm.home.control_socket import ControlSocket, ask_peer
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.store.garbage import open_objects

POLLS = 20


@pytest.fixture(autouse=True, params=["unix", "loopback"])
def clock(request, monkeypatch):
    """Each look at the files takes 100 s."""
    looks = threading.Semaphore(0)
    seconds = [0.0]
    measure = control_socket._unfinished_bytes

    def look(home):
        seconds[0] += 100
        size = measure(home) + seconds[0] * grows.is_set()
        looks.release()
        return size

    grows = threading.Event()
    monkeypatch.setattr(control_socket, "_unfinished_bytes", look)
    monkeypatch.setattr(operations, "time", type("Clock", (), {"monotonic": lambda: seconds[0]}))
    monkeypatch.setattr(control_socket, "CHECKPOINT_POLL_S", 0.001)
    if request.param == "loopback":
        monkeypatch.setattr(control_socket, "can_hold_socket", lambda folder: False)
    return looks, grows


def test_a_checkpoint_that_advances_is_awaited(tmp_path, clock):
    looks, grows = clock
    grows.set()

    def write(request):
        return {"was_awaited": all(looks.acquire(timeout=10) for _ in range(POLLS))}

    with contextlib.closing(ControlSocket(tmp_path, write)):
        assert ask_peer(tmp_path, "checkpoint") == {"was_awaited": True}


def test_a_checkpoint_that_stands_still_is_named(tmp_path):
    released = threading.Event()
    with contextlib.closing(ControlSocket(tmp_path, lambda request: {"done": released.wait(60)})):
        with pytest.raises(SwarmError, match="checkpoint has not advanced"):
            ask_peer(tmp_path, "checkpoint")
        released.set()


def test_the_files_of_an_unfinished_checkpoint_are_measured(tmp_path, monkeypatch):
    monkeypatch.undo()
    store = RunStore.of(tmp_path, "run-0123456789ab")
    objects = open_objects(store)
    store.config.path.touch()
    objects.path("0" * 64).write_bytes(bytes(100))
    with objects.writing(["1" * 64, "2" * 64]):
        objects.path("1" * 64).write_bytes(bytes(3))
        (store.objects / f".{objects.path('2' * 64).name}.abc.tmp").write_bytes(bytes(2))
        assert control_socket._unfinished_bytes(tmp_path) == 5
