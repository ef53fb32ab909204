"""Chooses into how many pieces a microbatch is cut, by timing steps.

More pieces leave the stages idle for less of a step. But each has a fixed cost, such as launching kernels or decoding a
quantized base, which differs by orders of magnitude between models and devices.
"""

from __future__ import annotations

import statistics
from collections import defaultdict, deque

MAX_PIECES = 16
FEWEST_TIMINGS, KEPT_TIMINGS = 2, 5
RETRY_STEPS = 20
"""One in this many steps tries a neighbouring number again, since peers and their speeds change"""


class PieceTuner:
    """Hill climbing over the powers of two."""

    def __init__(self) -> None:
        self.count = self._best = 4
        self._steps = 0
        self._seconds: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_TIMINGS))

    def record(self, seconds: float) -> None:
        """Record the time of a step with `count` pieces, and choose the next `count`."""
        self._seconds[self.count].append(seconds)
        self._steps += 1
        timed = [count for count in self._candidates() if len(self._seconds[count]) >= FEWEST_TIMINGS]
        self._best = min(timed, key=lambda count: statistics.median_low(self._seconds[count]), default=self._best)
        untimed = (count for count in self._candidates() if len(self._seconds[count]) < FEWEST_TIMINGS)
        retries, since_retry = divmod(self._steps, RETRY_STEPS)
        _, *neighbours = self._candidates()
        self.count = next(untimed, self._best if since_retry else neighbours[retries % len(neighbours)])

    def _candidates(self) -> list[int]:
        return [count for count in (self._best, 2 * self._best, self._best // 2) if 1 <= count <= MAX_PIECES]
