"""Signals and child processes, as far as they differ between systems.

Windows has no fork or exec, and one process cannot send another a signal that it could handle: `terminate` kills it.
Ctrl+C reaches all processes of a console, but does not interrupt a thread that waits for a lock.
"""

import concurrent.futures
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable

import psutil

from swarm.host import system

if sys.platform == "win32":
    HANG_UP = signal.SIGBREAK
    STACK_SIGNALS = ()
    TERMINATED = 1
    OWN_GROUP = subprocess.CREATE_NEW_PROCESS_GROUP
else:
    HANG_UP = signal.SIGHUP
    """the signal for a closed terminal"""
    STACK_SIGNALS = (signal.SIGUSR1,)
    """the signals that make a peer write the stacks of its threads"""
    TERMINATED = -signal.SIGTERM
    """the exit code after `Popen.terminate`, unless the process handles it"""
    OWN_GROUP = 0
    """the `creationflags` that keep Ctrl+C from a child process, as `start_new_session` does outside Windows"""

STOPS = (signal.SIGINT, signal.SIGTERM, HANG_UP)
SIGNAL_POLL_S = 0.2


def unblock_stops() -> None:
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPS)


def terminate_main_thread() -> None:
    """Run this process's handler of SIGTERM. Can be called from any thread."""
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGTERM)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def interruptible_result[T](future: concurrent.futures.Future[T], timeout_s: float | None) -> T:
    """Wait for a future's result, such that signal handlers run meanwhile on every system."""
    if not system.IS_WINDOWS:
        return future.result(timeout_s)
    deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    while not future.done() and (left_s := deadline - time.monotonic()) > 0:
        concurrent.futures.wait([future], min(left_s, SIGNAL_POLL_S))
    return future.result(0)


def parent_check(parent: int) -> Callable[[], bool]:
    """A function that tells whether the process `parent`, which started this one, is still running."""
    if not system.IS_WINDOWS:
        return lambda: os.getppid() == parent
    # An orphan keeps its parent's id, and the python.exe of a virtual environment is another process in between.
    try:
        is_running: Callable[[], bool] = psutil.Process(parent).is_running
    except psutil.NoSuchProcess:
        return lambda: False
    return is_running
