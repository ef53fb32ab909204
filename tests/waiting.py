"""Waiting for other threads and processes."""

import time
from collections.abc import Callable

PATIENCE = 3
"""A timeout is written for a test that has the cores to itself. In CI, the peers of four tests share two cores"""


def wait_until(condition: Callable[[], bool], *, timeout_s: float, what: str) -> None:
    timeout_s *= PATIENCE
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"waited {timeout_s:.0f} s in vain for {what}"
        time.sleep(0.05)
