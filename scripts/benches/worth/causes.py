"""Divides the CPU time and the waits of a peer by cause."""

import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import psutil

THREAD_CAUSES = {"network": "network", "asyncio": "rounds", "validation": "validation", "text": "text"}
"""By the first word of a thread's name. asyncio's workers do the arithmetic of rounds"""
SAMPLE_S = 5.0
"""The time of a thread is lost when it ends, so it is read this often"""


class Causes:
    """Counts from its creation on. The wrapped functions count only on the thread that has created it."""

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._timed = Counter[str]()
        self._waits_s = 0.0
        self._threads: dict[int | None, tuple[str, float]] = {}
        self._sampled_at = 0.0
        self._before = self._process_seconds()

    def timed(self, cause: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Count the CPU time of `function` as `cause`, without that of the timed functions that it calls."""

        def call(*args: Any, **kwargs: Any) -> Any:
            if threading.current_thread() is not self._thread:
                return function(*args, **kwargs)
            if time.monotonic() > self._sampled_at + SAMPLE_S:
                self._sample_threads()
            began = time.thread_time() - self._timed.total()
            try:
                return function(*args, **kwargs)
            finally:
                own_s = time.thread_time() - self._timed.total() - began
                self._timed[cause] += own_s

        return call

    def waiting(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Count the time in which `function` does not compute as waits."""

        def call(*args: Any) -> Any:
            began = time.monotonic() - time.thread_time()
            result = function(*args)
            self._waits_s += time.monotonic() - time.thread_time() - began
            return result

        return call

    def seconds(self) -> dict[str, float]:
        """Their sum is the CPU time of the process and its network daemon, plus the waits."""
        found = self._process_seconds()
        found.subtract(self._before)
        found.update(self._timed, waits=self._waits_s)
        found["other"] -= self._timed.total()
        return dict(found.most_common())

    def _process_seconds(self) -> Counter[str]:
        self._sample_threads()
        found = Counter[str]()
        for cause, seconds in self._threads.values():
            found[cause] += seconds
        found["other"] = time.process_time() - found.total()
        found["daemon"] = sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children(recursive=True))
        return found

    def _sample_threads(self) -> None:
        self._sampled_at = time.monotonic()
        seconds = {thread.id: thread.user_time + thread.system_time for thread in psutil.Process().threads()}
        for thread in threading.enumerate():
            cause = THREAD_CAUSES.get(re.split("[-_]", thread.name)[0])
            if cause and thread.native_id in seconds:
                self._threads[thread.native_id] = cause, seconds[thread.native_id]
