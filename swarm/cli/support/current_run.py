"""Finds the run that a command acts on. While a peer starts, its home folder still names the previous run."""

import time
from pathlib import Path

from swarm.config import RunConfig
from swarm.errors import SwarmError
from swarm.home.control_socket import NotRunning, ask_peer
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.host.program import print_stderr

POLL_S = 0.25
START_TIMEOUT_S = 600.0


def current_run(path: Path, run_id: str | None) -> tuple[Home, RunConfig]:
    """The named run, or that of the running peer, or else the last one. Raises SwarmError."""
    run_id = run_id or wait_for_peer(path)
    home = Home.open(path, exclusive=False)
    return home, saved_run(home, run_id)


def wait_for_peer(path: Path) -> str | None:
    """Wait while the peer of this home folder starts, and return the id of its run. None if no peer is running, or
    if it has no run, like a rendezvous peer. Raises SwarmError."""
    deadline = time.monotonic() + START_TIMEOUT_S
    has_waited = False
    while True:
        try:
            status = ask_peer(path, "status")
        except NotRunning:
            if not has_waited:
                return None
            raise SwarmError("the peer has ended before its run started", do="its terminal shows why") from None
        run_id: str | None = status.get("run_id")
        if run_id != "" or status["activity"]["state"] == "complete":
            return run_id or None
        if status["pause"] or time.monotonic() > deadline:
            raise SwarmError(
                "the peer has not started its run yet",
                why=f"it is {status['headline']}",
                do="try again when it trains, or name an earlier run with --run-id",
            )
        if not has_waited:
            print_stderr("Waiting until your peer has started its run ...")
        has_waited = True
        time.sleep(POLL_S)
