"""Ends a process whose shutdown is stuck, for example because its training thread never returns from a GPU call."""

import faulthandler
import os
import sys
import threading
from collections.abc import Callable
from typing import NoReturn

from swarm.errors import SwarmError
from swarm.host import operations

SHUTDOWN_DEADLINE_S = operations.STALL_S
"""Counts from the last progress of any operation"""
RESCUE_S = 60.0
POLLS = 10
"""The number of polls within either time"""


def run_or_exit(
    step: Callable[[], object], *, save: Callable[[], object], report: Callable[[SwarmError], object]
) -> None:
    """Run one step of a shutdown. If it stands still, try to `save` the weights, `report` it, and exit."""
    is_done = threading.Event()

    def watch() -> None:
        if _stalls(is_done, SHUTDOWN_DEADLINE_S):
            give_up(_stuck_error(), save=save, report=report)

    threading.Thread(target=watch, name="shutdown deadline", daemon=True).start()
    try:
        with operations.track():
            step()
    finally:
        is_done.set()


def _stalls(is_done: threading.Event, limit_s: float) -> bool:
    """Wait for the event. Returns True if nothing advances for `limit_s` before that."""
    timer = operations.StallTimer(limit_s)
    while not is_done.wait(limit_s / POLLS):
        if timer.has_stalled(operations.count()):
            return True
    return False


def _stuck_error() -> SwarmError:
    stuck = " and ".join(operations.running_names())
    return SwarmError(
        f"this peer did not shut down within {SHUTDOWN_DEADLINE_S:.0f} s of its last progress",
        why=f"it is stuck in {stuck}" if stuck else "one of its threads is stuck",
        do="report the stacks above; the same command resumes from the last checkpoint",
    )


def give_up(error: SwarmError, *, save: Callable[[], object], report: Callable[[SwarmError], object]) -> NoReturn:
    """Try to `save` the weights, `report` the error with the stacks of all threads, and exit."""

    def explain() -> None:
        faulthandler.dump_traceback(file=2)
        report(error)
        sys.stderr.flush()

    _try_in_thread(save, SHUTDOWN_DEADLINE_S + RESCUE_S)
    _try_in_thread(explain, RESCUE_S)
    os._exit(error.exit_code)  # the watchdog ends p2pd


def _try_in_thread(action: Callable[[], object], limit_s: float) -> None:
    """The action may need a lock that the stuck thread holds."""
    is_done = threading.Event()

    def act() -> None:
        try:
            action()
        finally:
            is_done.set()

    threading.Thread(target=act, daemon=True).start()
    _stalls(is_done, limit_s)
