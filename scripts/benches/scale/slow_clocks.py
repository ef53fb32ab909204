"""Slows the clocks of a process, so that many peers on a small machine have the CPU time that they would have at home.

All timers, timeouts and expiry times of Python code stretch alike. The libp2p daemons keep the real time.
"""

from __future__ import annotations

import selectors
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

from hivemind.dht import node, protocol
from hivemind.utils import timed_storage

real_monotonic = time.monotonic


def slow_clocks(factor: float, *, since: float) -> None:
    """For the rest of the process. `since` is a past time of `time.monotonic`, which all processes share."""

    def slowed(clock: Callable[[], float]) -> Callable[[], float]:
        return lambda: clock() - (real_monotonic() - since) * (1 - 1 / factor)

    def select(selector: Any, timeout: float | None = None) -> Any:
        return real_select(selector, timeout and timeout * factor)

    real_select = selectors.DefaultSelector.select
    mock.patch.object(selectors.DefaultSelector, "select", select).start()
    mock.patch.multiple(time, time=slowed(time.time), monotonic=slowed(time.monotonic)).start()
    for module in (timed_storage, protocol, node):  # hivemind keeps its own reference to `time.time`
        mock.patch.object(module, "get_dht_time", time.time).start()
