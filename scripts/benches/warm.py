"""Starts peers with their libraries already loaded, so that a restart does not slow down the other peers.

With six peers on one machine, imports would dominate the measurement. So peers are forked from a prepared process
(simulators/forked.py), and sleep for a fixed time instead.
"""

from __future__ import annotations

import ctypes
import functools
import os
import time
from collections.abc import Callable
from typing import Any, TextIO

from wanlab import namespaces
from wanlab.lab import Lab

from benches.labpeer import PYTHONPATH, ROOT, Launch, on_its_own
from simulators.forked import Forked

LOADING_S = 4.5
"""Time for imports: 4.3 s in `bench.py join`, rounded up. Later library versions took 9 to 11 s on the same machine"""
CLONE_NEWNET = 0x40000000


def launcher(main: Callable[[list[str]], int], *, loading_s: float = LOADING_S) -> Launch:
    """A `launch` of LabSwarm. `main` runs in place of the program that the command names."""

    def launch(lab: Lab, host: str, argv: list[str], *, stderr: TextIO, **_: Any) -> Forked:
        enter = functools.partial(
            enter_host, str(namespaces.NETNS / f"{lab.name}.{host}"), lab.environment(host), stderr.name, loading_s
        )
        return Forked(main, argv[2:], enter=enter)  # without the interpreter and the file

    return launch


def enter_host(namespace: str, environment: dict[str, str], errors: str, loading_s: float) -> None:
    """Makes this process one of that host, with its stderr in the file `errors`. Raises OSError."""
    on_its_own()
    os.environ.update(environment, PYTHONPATH=PYTHONPATH)
    os.chdir(ROOT)
    os.dup2(os.open(errors, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644), 2)
    held = os.open(namespace, os.O_RDONLY)
    try:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.setns(held, CLONE_NEWNET):
            number = ctypes.get_errno()
            raise OSError(number, f"cannot enter {namespace}: {os.strerror(number)}")
    finally:
        os.close(held)
    time.sleep(loading_s)
