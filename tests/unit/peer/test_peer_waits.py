"""Commands wait for a leaving peer for as long as it advances, and advise no kill that would lose work."""

import subprocess
import sys
import time
from unittest import mock

import psutil
import pytest

from swarm.cli import pause, stop
from swarm.errors import SwarmError
from swarm.home.control_socket import ControlSocket, NotRunning, Suspended, ask_peer
from swarm.peer.supervision import every_gpu, peer_waits
from tests.waiting import wait_until

HOUR_S = 3600


class LeavingPeer:
    """Each answer takes a minute. It advances until `advances_s`, and has left after `leaves_s`."""

    def __init__(self, monkeypatch, *, advances_s, leaves_s, is_saved=False, silent=(), pauses=False):
        self.now = 0.0
        self._advances_s, self._leaves_s, self._is_saved, self._silent = advances_s, leaves_s, is_saved, silent
        self._pauses = pauses
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        monkeypatch.setattr(peer_waits, "POLL_S", 0)
        for module in peer_waits, stop, pause:
            monkeypatch.setattr(module, "ask_peer", self.ask)

    def ask(self, home, command, **arguments):
        self.now += 60
        has_left = self.now > self._leaves_s
        if has_left and not self._pauses:
            raise NotRunning("no peer is running")
        if self.now in self._silent:
            raise SwarmError("the peer does not answer")
        return {
            "pid": 4242,
            "pause": "until swarm resume",
            "advances": min(self.now, self._advances_s),
            "is_saved": self._is_saved,
            "is_stopping": True,
            "activity": {"state": "paused" if has_left else "leaving", "text": "after saving its work"},
            "operations": [{"text": "saving a checkpoint: 1 GB of 24 GB"}],
        }


@pytest.mark.parametrize("command", [stop, pause])
def test_a_command_waits_for_hours_of_progress_and_shows_it(monkeypatch, tmp_path, capsys, command):
    options = {"silent": range(600, 1000), "pauses": command is pause}
    peer = LeavingPeer(monkeypatch, advances_s=3 * HOUR_S, leaves_s=3 * HOUR_S, **options)
    assert command.main(["--home", str(tmp_path)]) == 0 and peer.now > 3 * HOUR_S
    shown = capsys.readouterr().err
    assert shown.count("leaving after saving its work") == 1 and "1 GB of 24 GB" in shown


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_kill_is_advised_only_if_the_work_is_saved(monkeypatch, tmp_path, capsys, is_saved):
    LeavingPeer(monkeypatch, advances_s=HOUR_S, leaves_s=3 * HOUR_S, is_saved=is_saved)
    assert stop.main(["--home", str(tmp_path)]) == 1
    assert ("kill" in capsys.readouterr().err.partition("has not advanced")[2]) == is_saved


def test_a_pause_does_not_wait_for_a_peer_that_has_ended(monkeypatch, tmp_path, capsys):
    peer = LeavingPeer(monkeypatch, advances_s=HOUR_S, leaves_s=300)
    assert pause.main(["--home", str(tmp_path)]) == 1 and peer.now < 600
    assert "ended instead of pausing" in capsys.readouterr().err


@pytest.mark.parametrize(("advances_s", "is_killed"), [(3 * HOUR_S, False), (HOUR_S, True)])
def test_a_child_is_killed_only_if_it_stands_still(monkeypatch, tmp_path, advances_s, is_killed):
    peer = LeavingPeer(monkeypatch, advances_s=advances_s, leaves_s=3 * HOUR_S)
    child = mock.Mock(poll=lambda: 0 if peer.now > 3 * HOUR_S or child.kill.called else None)
    peer_waits.finish_child(child, tmp_path)
    assert child.terminate.call_count == 1 and child.kill.called == is_killed and peer.now > advances_s


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_machine_is_safe_to_switch_off_only_once_the_peer_of_each_gpu_has_saved(monkeypatch, tmp_path, is_saved):
    (tmp_path / "gpu-1").mkdir()
    monkeypatch.setattr(every_gpu, "own_peers", lambda: {"first", "second"})
    LeavingPeer(monkeypatch, advances_s=HOUR_S, leaves_s=3 * HOUR_S, is_saved=is_saved)
    assert every_gpu.await_others_saved(tmp_path) == is_saved


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGSTOP")
def test_a_suspended_peer_gets_no_request_and_no_advice_to_end_it(tmp_path):
    requests = []
    socket = ControlSocket(tmp_path, lambda request: requests.append(request) or {})
    with subprocess.Popen(["sleep", "600"]) as sleeper:
        try:
            (tmp_path / "lock").write_text(str(sleeper.pid))
            process = psutil.Process(sleeper.pid)
            process.suspend()
            wait_until(lambda: process.status() == psutil.STATUS_STOPPED, timeout_s=10, what="the suspension")
            with pytest.raises(Suspended, match=f"kill -CONT {sleeper.pid}"):
                ask_peer(tmp_path, "finish")
        finally:
            sleeper.kill()
            socket.close()
    assert not requests
