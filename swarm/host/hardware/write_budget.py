"""How often a peer may rewrite large files, so that it does not wear out a disk.

Checkpoints and spare copies together stay under 30 GB a day. Files that are too large for that are written fewer than
four times a day. A peer with its state in files may write more, since each round since its checkpoint slows it down.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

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
    """extra budget after a start, spent at intervals that double, so that a short run is saved too"""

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


@dataclass
class DailyAllowance:
    """For files that only shorten a catch-up, so that any write can be left out."""

    bytes_per_day: float = PRECAUTION_BYTES
    _day_began_at: float = -math.inf
    _spent_bytes: int = 0

    def spend(self, num_bytes: int, now: float) -> bool:
        """Returns whether these bytes may be written."""
        if now - self._day_began_at >= 86_400:
            self._day_began_at = now
            self._spent_bytes = 0
        fits = self._spent_bytes + num_bytes <= self.bytes_per_day
        if fits:
            self._spent_bytes += num_bytes
        return fits
