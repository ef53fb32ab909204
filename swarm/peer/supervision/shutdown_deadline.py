"""Ends a process whose shutdown is stuck, for example because its training thread never returns from a GPU call."""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
from collections.abc import Callable

from swarm.errors import SwarmError

SHUTDOWN_DEADLINE_S = 600.0
"""Allows for one microbatch of a large model on a CPU"""
RESCUE_S = 60.0


def run_or_exit(
    step: Callable[[], object],
    *,
    save: Callable[[], object],
    report: Callable[[SwarmError], object],
    is_advancing: Callable[[], bool] = lambda: False,
) -> None:
    """Run one step of a shutdown. If it misses the deadline, try to `save` the weights, `report` it, and exit.
    The deadline begins again if the step `is_advancing` by then."""
    error = SwarmError(
        f"this peer did not shut down within {SHUTDOWN_DEADLINE_S:.0f} s",
        why="one of its threads is stuck",
        do="report the stacks above; the same command resumes from the last checkpoint",
    )

    def explain() -> None:
        faulthandler.dump_traceback(file=2)
        report(error)
        sys.stderr.flush()

    is_done = threading.Event()

    def watch() -> None:
        while not is_done.wait(SHUTDOWN_DEADLINE_S):
            if not is_advancing():
                give_up()

    def give_up() -> None:
        for action in (save, explain):  # either may need a lock that the stuck thread holds
            thread = threading.Thread(target=action, daemon=True)
            thread.start()
            thread.join(RESCUE_S)
            while thread.is_alive() and is_advancing():  # a large checkpoint takes many minutes
                thread.join(RESCUE_S)
        os._exit(error.exit_code)  # the watchdog ends p2pd

    threading.Thread(target=watch, name="shutdown deadline", daemon=True).start()
    try:
        step()
    finally:
        is_done.set()
