"""Chooses into how many pieces a microbatch is cut, by timing steps.

More pieces leave the stages idle for less of a step. But each has a fixed cost, such as launching kernels or decoding a
quantized base, which differs by orders of magnitude between models and devices.
"""

from __future__ import annotations

import statistics
from collections import defaultdict, deque

MAX_PIECES = 16
KEPT_TIMINGS = 5
LONG_STEP_S = 10.0
"""A new number is tried for two steps, or for one that takes this long"""
RETRY_STEPS = 20
"""One in this many steps tries a neighbouring number again, since peers and their speeds change"""
CHANGED_SPEED = 1.5
"""A step that is this much faster than all kept ones outdates every timing, as when the downloads of the start end"""


class PieceTuner:
    """Hill climbing over the powers of two."""

    def __init__(self) -> None:
        self.count = self._best = 2
        self._steps = 0
        self._seconds: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_TIMINGS))

    def record(self, seconds: float, *, stages: int = 2) -> None:
        """Record the time of a step with `count` pieces, and choose the next `count`."""
        if not self._steps:  # the first step waits for the other stages to start
            self._best = min(MAX_PIECES, 2 ** (stages - 1))
        elif self.count == self._best and CHANGED_SPEED * seconds < min(self._seconds[self.count], default=0.0):
            self._seconds.clear()
        else:
            self._seconds[self.count].append(seconds)
        self._steps += 1
        timed = filter(self._is_timed, self._candidates())
        self._best = min(timed, key=lambda count: statistics.median_low(self._seconds[count]), default=self._best)
        if self.count != self._best and seconds < statistics.median_low(self._seconds[self._best] or [0.0]):
            return  # its older timings may be outdated, so it is tried again
        untimed = (count for count in self._candidates() if not self._is_timed(count))
        retries, since_retry = divmod(self._steps, RETRY_STEPS)
        _, *neighbours = self._candidates()
        self.count = next(untimed, self._best if since_retry else neighbours[(retries - 1) % len(neighbours)])

    def _is_timed(self, count: int) -> bool:
        return len(self._seconds[count]) > 1 or sum(self._seconds[count]) >= LONG_STEP_S

    def _candidates(self) -> list[int]:
        return [count for count in (self._best, 2 * self._best, self._best // 2) if 1 <= count <= MAX_PIECES]
