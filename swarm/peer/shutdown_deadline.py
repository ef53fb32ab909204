"""Ends a process whose shutdown is stuck, for example because its training thread never returns from a GPU call."""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
from collections.abc import Callable

from swarm.errors import SwarmError

SHUTDOWN_DEADLINE_S = 600.0
"""Allows for the last microbatch of a large model on a CPU, and for its optimizer state on a slow disk"""
RESCUE_S = 60.0


def run_or_exit(
    step: Callable[[], object], *, save: Callable[[], object], report: Callable[[SwarmError], object]
) -> None:
    """Run one step of a shutdown. If it misses the deadline, try to `save` the weights, `report` it, and exit."""
    error = SwarmError(
        f"this peer did not shut down within {SHUTDOWN_DEADLINE_S:.0f} s",
        why="one of its threads is stuck",
        do="report the stacks above; the same command resumes from the last checkpoint",
    )

    def explain() -> None:
        faulthandler.dump_traceback(file=2)
        report(error)
        sys.stderr.flush()

    def give_up() -> None:
        for action in (save, explain):  # either may need a lock that the stuck thread holds
            thread = threading.Thread(target=action, daemon=True)
            thread.start()
            thread.join(RESCUE_S)
        os._exit(error.exit_code)  # the watchdog ends p2pd

    timer = threading.Timer(SHUTDOWN_DEADLINE_S, give_up)
    timer.daemon = True
    timer.start()
    try:
        step()
    finally:
        timer.cancel()
