"""Peers that are forked from a process with everything loaded."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable

import pytest

from simulators.forked import Forked

END_S = 60


def loaded(arguments: list[str]) -> int:
    """What a peer would find: the words, its session, and whether libraries are there already."""
    print(*arguments, os.getsid(0) == os.getpid(), "torch" in sys.modules, flush=True)
    print("to stderr", file=sys.stderr)
    return 7


def endless(arguments: list[str]) -> int:
    print("begun", flush=True)
    time.sleep(10 * END_S)
    return 0


def failing() -> None:
    raise OSError("cannot enter")


@pytest.mark.slow
def test_forked_process_behaves_like_popen() -> None:
    forked = Forked(loaded, ["one", "two"])
    assert forked.stdout.read() == "one two True True\n" and forked.stderr.read() == "to stderr\n"
    assert forked.wait(END_S) == forked.poll() == forked.returncode == 7
    forked.send_signal(signal.SIGTERM)  # no harm: it has ended


@pytest.mark.parametrize(("end", "code"), [(Forked.kill, -signal.SIGKILL), (Forked.terminate, -signal.SIGTERM)])
def test_forked_process_can_be_terminated(end: Callable[[Forked], None], code: int) -> None:
    forked = Forked(endless, [])
    assert forked.stdout.readline() == "begun\n" and forked.poll() is None
    with pytest.raises(subprocess.TimeoutExpired):
        forked.wait(0.0)
    end(forked)
    assert forked.wait(END_S) == code and forked.stdout.read() == ""


@pytest.mark.slow
def test_setup_failure_is_written_to_stderr() -> None:
    forked = Forked(endless, [], enter=failing)
    assert "cannot enter" in forked.stderr.read() and forked.wait(END_S) == 1 and forked.stdout.read() == ""
