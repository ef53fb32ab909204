"""How the end of a peer's process is reported, with a small program in its place."""

import math
import sys

import pytest

from swarm.api import process
from swarm.config import PeerConfig
from swarm.errors import DiskFull, SwarmError
from swarm.events import Failed, Left, Validation
from swarm.ui.journal import json_line


def started(monkeypatch, events, then):
    output = "".join(map(json_line, events)) + "not an event"
    program = f"import os, sys, time; print({output!r}, flush=True); {then}"
    monkeypatch.setattr(process, "peer_process", lambda config, environ: {"args": [sys.executable, "-c", program]})
    return process.PeerProcess(PeerConfig())


def test_finishing_an_exiting_peer_succeeds(monkeypatch):
    peer = started(monkeypatch, [Left("complete")], "time.sleep(600)")
    assert next(peer.events()) == (0, Left("complete"))
    peer.finish()
    peer.raise_if_failed()
    assert not peer.is_running


def test_a_peer_that_is_killed_is_an_error_with_its_last_output(monkeypatch):
    peer = started(monkeypatch, [Validation(1, math.nan)], "print('last', file=sys.stderr); os.kill(os.getpid(), 15)")
    [(_, event)] = peer.events()
    assert math.isnan(event.loss)
    with pytest.raises(SwarmError, match="killed by SIGTERM") as caught:
        peer.raise_if_failed()
    assert caught.value.why == "last"


def test_the_error_of_a_peer_keeps_its_class(monkeypatch):
    peer = started(monkeypatch, [Failed("DiskFull", "no room", do="free some")], "sys.exit(1)")
    assert len(list(peer.events())) == 1
    with pytest.raises(DiskFull, match="no room"):
        peer.raise_if_failed()
