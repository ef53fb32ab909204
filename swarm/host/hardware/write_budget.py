"""How much a peer may write, so that it does not wear out a disk.

All states and results count against `ALL_WRITES`. Within it, each kind of file has its own pace, so that a small model
writes far less. Checkpoints and spare copies that are too large for their pace are written fewer than four times a day.
A peer with its state in files writes more, since each round since its checkpoint slows it down.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

DAILY_BYTES = 300e9
MAX_INTERVAL_S = 6.5 * 3600
MAX_APPENDED_ROUNDS = 40
"""A state in files gets a checkpoint after this many rounds, whatever the budget"""
LONE_VALUES_PER_S = 500_000
"""Limits the rounds that a lone peer with its state in files opens by the clock, to about 80 GB a day"""
PRECAUTION_BYTES = 20e9
"""In a day, for the results that absent peers have missed and for the state before a split"""
BEST_BYTES = 80e9
"""For the best checkpoints of a run, or of each day if the run takes longer"""


def best_bytes_allowed(progress: float, elapsed_s: float) -> float:
    """What best checkpoints may have taken so far. `progress` is the share of the run that has been trained."""
    return BEST_BYTES * max(progress, elapsed_s / 86_400)


@dataclass
class WriteBudget:
    started_at: float
    bytes_per_day: float
    early_bytes: float
    """The extra budget after a start, spent at intervals that double, so that a short run is saved too"""

    @classmethod
    def for_checkpoints(cls, now: float, *, in_files: bool = False) -> WriteBudget:
        return cls(now, bytes_per_day=120e9 if in_files else 20e9, early_bytes=4e9)

    @classmethod
    def for_spares(cls, now: float) -> WriteBudget:
        return cls(now, bytes_per_day=4e9, early_bytes=1e9)

    def interval_s(self, num_bytes: int, now: float, *, all_bytes: int = 0) -> float:
        """Seconds until a file of `num_bytes`, which was just written, may be written again. `all_bytes`: the total
        size of all files that share this budget, if there are several."""
        interval_s = self.steady_interval_s(max(num_bytes, all_bytes))
        if now - self.started_at < interval_s and num_bytes <= self.early_bytes:
            self.early_bytes -= num_bytes
            return now - self.started_at
        return interval_s

    def steady_interval_s(self, num_bytes: int) -> float:
        return min(MAX_INTERVAL_S, 86_400 * num_bytes / self.bytes_per_day)


class DailyAllowance:
    """A token bucket. Necessary writes may overdraw it, and optional ones then wait. Any thread may use it."""

    def __init__(
        self, bytes_per_day: float, *, burst_days: float = 1.0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.bytes_per_day = bytes_per_day
        self._burst_days = burst_days
        self._clock = clock
        self._repaid_at = 0.0
        self._lock = threading.Lock()

    def allows(self, num_bytes: int) -> bool:
        owed_days = max(0.0, self._repaid_at - self._clock()) / 86_400
        return owed_days + num_bytes / self.bytes_per_day <= self._burst_days

    def record(self, num_bytes: int) -> None:
        with self._lock:
            self._repaid_at = max(self._repaid_at, self._clock()) + 86_400 * num_bytes / self.bytes_per_day

    def spend(self, num_bytes: int) -> bool:
        """Record an optional write if it is allowed, and return whether it is."""
        if is_allowed := self.allows(num_bytes):
            self.record(num_bytes)
        return is_allowed


ALL_WRITES = DailyAllowance(DAILY_BYTES, burst_days=0.5)
"""The allowance of this process. The functions that write tensors and results record their bytes here"""
