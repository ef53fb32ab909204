"""Pauses and restarts without fork or exec, with scripted peers in real processes."""

import signal
import sys

import pytest

from swarm.config import PeerConfig
from swarm.peer.options import peer_options
from swarm.peer.supervision import child_peer, restart
from swarm.peer.supervision.peer_signals import Stop

PEER = f"""
import os, pathlib, sys
for word in sys.argv[1].split(","):
    if word == "ready":
        pathlib.Path(os.environ["{child_peer.READY_VARIABLE}"]).touch()
    else:
        sys.exit(int(word))
"""


def run(monkeypatch, lives, *, num_stops=0, **options):
    """Returns the exit code and the config of each life. `num_stops`: signals that arrive during the first life."""
    configs, stop = [], Stop()

    def process(config, environ):
        configs.append(config)
        for _ in range(num_stops):
            stop._on_signal(signal.SIGINT, None)
        return {"args": [sys.executable, "-c", PEER, lives[len(configs) - 1]], "env": environ}

    monkeypatch.setattr(peer_options, "peer_process", process)
    monkeypatch.setattr(stop, "install", lambda: None)
    monkeypatch.setattr(child_peer, "Stop", lambda: stop)
    monkeypatch.setattr(child_peer, "SIGNAL_POLL_S", 0.01)
    return child_peer.run_as_child(PeerConfig(new_swarm=True, run="run.yaml", **options)), configs


def test_a_paused_peer_is_started_again_and_resumes(monkeypatch):
    code, configs = run(monkeypatch, [f"ready,{restart.PAUSED}", "0"], threads=3, relay="off")
    assert code == 0 and configs[0].new_swarm and configs[1] == PeerConfig(threads=3)


@pytest.mark.parametrize(
    "lives, restarts, code",
    [
        (["ready,1", "1", "0"], True, 0),
        (["ready,1"], False, 1),
        (["1"], True, 1),  # it never was in the swarm
        (["ready,2"], True, 2),
    ],
)
def test_a_crashed_peer_is_restarted_as_on_other_systems(monkeypatch, capsys, lives, restarts, code):
    found, configs = run(monkeypatch, lives, restart=restarts)
    assert (found, len(configs)) == (code, len(lives))
    assert capsys.readouterr().err.count("started again") == len(lives) - 1


@pytest.mark.parametrize(
    "life, num_stops, code", [(f"ready,{restart.PAUSED}", 1, 0), ("ready,1", 1, 1), ("ready,1", 2, 1)]
)
def test_a_signal_prevents_a_restart_and_its_echo_changes_nothing(monkeypatch, life, num_stops, code):
    found, configs = run(monkeypatch, [life], num_stops=num_stops, restart=True)
    assert (found, len(configs)) == (code, 1)


def test_a_crash_that_windows_reports_only_by_its_code_is_named(monkeypatch, capsys):
    monkeypatch.setattr(child_peer, "_run_once", lambda *_: 0xC0000005)
    assert run(monkeypatch, [])[0] == 1 and "crashed (exit code 0xc0000005)" in capsys.readouterr().err
