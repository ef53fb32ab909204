"""Waits for a peer of this machine to pause or to stop, for as long as its work advances."""

import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil

from swarm.errors import SwarmError
from swarm.events import Operations
from swarm.home.control_socket import NotRunning, Suspended, ask_peer, ask_to_finish
from swarm.host import operations

POLL_S = 0.2
PATIENCE_S = 1.5 * operations.STALL_S
"""A peer that stands still gives up sooner, and tries to save its weights first"""
RESTART_S = 60.0
"""How long no peer may answer while its process is replaced for a pause"""

Status = dict[str, Any]


class StandsStill(SwarmError):
    pass


def watch_peer(home: Path) -> Iterator[Status | None]:
    """Yield the peer's status again and again, or None while there is no peer. Raises StandsStill and Suspended."""
    timer = operations.StallTimer(PATIENCE_S)
    last: Status = {}
    while True:
        status = None
        try:
            status = last = ask_peer(home, "status")
        except NotRunning:
            pass
        except Suspended:
            raise
        except SwarmError:  # a machine that swaps can be silent for minutes
            status = last or None
        yield status
        if timer.has_stalled(last.get("advances")):
            raise _stands_still(last)
        time.sleep(POLL_S)


def _stands_still(status: Status) -> StandsStill:
    if status.get("is_saved"):
        do = f"its work is saved, so it is safe to end it: kill -9 {status['pid']}"
    else:
        do = "it keeps trying, and swarm status shows what it waits for. Its latest training is not saved yet"
    why = "; ".join(operations.texts_of(status.get("operations", []))) or status.get("headline", "")
    return StandsStill(f"the peer has not advanced for {PATIENCE_S / 60:.0f} minutes", why=why, do=do)


class StopProgress:
    """Shows a leaving peer's long operations, and what it waits for."""

    def __init__(self, write: Callable[[str], object]) -> None:
        self._write = write
        self._operations = operations.OperationLines(write)
        self._shown = ""

    def __call__(self, status: Status) -> None:
        activity = status["activity"]
        text = f"{activity['state']} {activity['text']}"
        if activity["state"] in ("leaving", "waiting") and text != self._shown:
            self._shown = text
            self._write(text)
        self._operations(Operations(status.get("operations", [])))


def await_pause(home: Path, on_status: Callable[[Status], None] = lambda status: None) -> str:
    """Wait until a peer that was told to pause has done so. Returns the pause's description. Raises SwarmError."""
    answered_at = time.monotonic()
    for status in watch_peer(home):
        if status is not None:
            if not status["pause"] or status["activity"]["state"] in ("paused", "complete"):
                return str(status["pause"])
            answered_at = time.monotonic()
            on_status(status)
        elif time.monotonic() - answered_at > RESTART_S:
            break
    raise NotRunning("the peer has ended instead of pausing", do=f"see peer.log in {home}")


def await_stop(home: Path, on_status: Callable[[Status], None] = lambda status: None) -> None:
    """Wait until a peer that was told to stop has ended, with those on its other GPUs. Raises SwarmError."""
    for folder in home, *other_gpu_homes(home):
        for status in watch_peer(folder):
            if status is None or not (folder == home or status.get("is_stopping")):
                break
            on_status(status)


def finish_child(peer: subprocess.Popen[Any], home: Path) -> None:
    """Make a child process with this home folder finish, and wait for it. It is killed only if it stands still."""
    ask_to_finish(peer, home)
    while peer.poll() is None:
        try:
            next(status for status in watch_peer(home) if peer.poll() is not None)
        except Suspended:
            psutil.Process(peer.pid).resume()
            time.sleep(POLL_S)
        except StandsStill:
            peer.kill()
            peer.wait()


def other_gpu_homes(home: Path) -> list[Path]:
    """The home folders of the further peers of `--device all`."""
    return sorted(home.expanduser().glob("gpu-[0-9]*"))
