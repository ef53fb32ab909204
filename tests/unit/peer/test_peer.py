"""The process's end: what the signals do at which time."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from unittest import mock

import pytest

from swarm.peer.supervision.peer_signals import Interrupted, Stop


@pytest.fixture
def stop(monkeypatch: pytest.MonkeyPatch) -> Iterator[Stop]:
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}

    def ended(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", ended)
    made = Stop()
    made.install()
    yield made
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("first", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize(
    ("second", "after_s", "ends"),
    [
        (signal.SIGINT, 0.02, False),
        (signal.SIGINT, 1.1, True),
        (signal.SIGTERM, 0.02, False),
        (signal.SIGTERM, 300, False),
        (signal.SIGHUP, 300, False),
    ],
)
def test_the_first_signal_asks_and_only_a_later_ctrl_c_ends(monkeypatch, stop, first, second, after_s, ends):
    now = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    stop.child = mock.Mock()
    signal.raise_signal(first)
    assert stop.asked
    now[0] += after_s
    with pytest.raises(SystemExit, match="130") if ends else contextlib.nullcontext():
        signal.raise_signal(second)
    assert stop.child.kill.called == ends


def test_a_signal_that_has_ended_the_daemon_first_is_awaited(monkeypatch, stop):
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    monkeypatch.setattr(time, "sleep", lambda seconds: signal.raise_signal(signal.SIGTERM))
    assert stop.follows()


@pytest.mark.parametrize(("inherited", "stops"), [(signal.SIG_DFL, True), (signal.SIG_IGN, False)])
def test_a_closed_terminal_stops_a_peer_unless_it_runs_under_nohup(stop, inherited, stops):
    signal.signal(signal.SIGHUP, inherited)
    stop.install()
    signal.raise_signal(signal.SIGHUP)
    assert stop.asked == stops


def test_while_joining_the_first_signal_calls_it_off(stop: Stop, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Interrupted), stop.at_once():
        signal.raise_signal(signal.SIGINT)
    assert stop.asked and not capfd.readouterr().err, "there is nothing to finish"
    with pytest.raises(Interrupted), stop.at_once():
        raise AssertionError("what was called off does not begin")


@pytest.mark.parametrize(("chosen", "policy"), [(None, "PASSIVE"), ("ACTIVE", "ACTIVE")])
def test_threads_that_wait_sleep_unless_somebody_wants_it_otherwise(chosen: str | None, policy: str) -> None:
    """torch's own default takes the processors from whoever needs them; it is read when torch is imported."""
    code = (
        "import os, sys, swarm.peer, swarm.host.program; swarm.host.program.quiet_libraries(False); "
        "print(os.environ['OMP_WAIT_POLICY'], 'torch' in sys.modules)"
    )
    environ = {key: value for key, value in os.environ.items() if key != "OMP_WAIT_POLICY"}
    environ |= {"OMP_WAIT_POLICY": chosen} if chosen else {}
    said = subprocess.run([sys.executable, "-c", code], env=environ, capture_output=True, text=True, timeout=60)
    assert said.stdout.split() == [policy, "False"], said.stderr
