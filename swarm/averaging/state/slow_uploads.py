"""Chooses the rounds to which a slow member contributes (round/uplinks.py), evenly among its fragments."""

import math
import statistics

SLOW_LINE_SHARE = 1 / 3
"""The share of the time for which a slow member uploads. It fits into the rests between the others' rounds"""
MAX_PASSES = 7
"""Consecutive rounds of a fragment in which a slow member may pass"""


class SlowUploads:
    def __init__(self) -> None:
        self._passes: dict[int, int] = {}
        self._sent_at = -math.inf
        self._rested_at = -math.inf

    def claim_round(self, fragment: int, *, upload_s: float, now: float) -> bool:
        """Whether to contribute to a round that begins now."""
        passes = self._passes.setdefault(fragment, 0)
        mean_passes = statistics.mean(self._passes.values())
        # A member that is behind does not rest, or many fragments would be due at once and miss their deadlines.
        free_at = self._sent_at if mean_passes >= MAX_PASSES / 2 else self._rested_at
        is_due = now >= free_at and passes >= mean_passes
        if not is_due and passes < MAX_PASSES:
            self._passes[fragment] += 1
            return False
        self._passes[fragment] = 0
        self._sent_at = max(self._sent_at, now) + upload_s
        self._rested_at = now + upload_s / SLOW_LINE_SHARE
        return True
