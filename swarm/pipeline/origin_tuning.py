"""Chooses how many microbatches an origin keeps under way, and into how many pieces it cuts each."""

import math
import statistics
from collections import defaultdict, deque

from swarm.pipeline.messages import FULL

CROWDED, IDLE = 6.0, 2.0
"""With more microbatches than the first waiting, fewer are sent at once; with fewer than the second, more. They arrive
irregularly, so a processor that is never idle has some waiting. In a simulation of four stages whose transfers take as
long as their computing, 8 microbatches under way reach 0.83 of the possible speed and 12 reach 0.98; where the times
vary by 30 %, 12 reach 0.85 and 16 reach 0.93. The limits 8 and 3, or 10 and 4, gave no more speed on lines of 100
Mbit/s."""
AIM = (CROWDED + IDLE) / 2
"""The number of microbatches that should wait after the number was reduced."""
LESS, LEAST = 0.8, 0.5
"""A reduction leaves at most and at least these shares of the number."""
FIRST_IN_FLIGHT = 2
MAX_PIECES = 16
KEPT_TIMINGS = 5
LONG_STEP_S = 10.0
"""A new number is tried for two steps, or for one that takes this long."""
RETRY_STEPS = 20
"""One in this many steps tries a neighboring number again, since peers and their speeds change."""
CHANGED_SPEED = 1.5
"""A step that is this much faster than all kept ones outdates every timing, as when the downloads of the start end."""


class PieceTuner:
    """Chooses into how many pieces a microbatch is cut, by timing steps. Hill climbing over the powers of two.

    More pieces leave the stages idle for less of a step. But each has a fixed cost, such as launching kernels or
    decoding a quantized base, which differs by orders of magnitude between models and devices."""

    def __init__(self) -> None:
        self.count = self._best = 2
        self._steps = 0
        self._seconds: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_TIMINGS))

    def record(self, seconds: float, *, stages: int = 2) -> None:
        """Record the time of a step with `count` pieces, and choose the next `count`."""
        if not self._steps:  # the first step waits for the other stages to start
            self._best = min(MAX_PIECES, 2 ** max(0, stages - 1))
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
        _, *neighbors = self._candidates()
        self.count = next(untimed, self._best if since_retry else neighbors[(retries - 1) % len(neighbors)])

    def _is_timed(self, count: int) -> bool:
        return len(self._seconds[count]) > 1 or sum(self._seconds[count]) >= LONG_STEP_S

    def _candidates(self) -> list[int]:
        return [count for count in (self._best, 2 * self._best, self._best // 2) if 1 <= count <= MAX_PIECES]


class InFlightLimit:
    """How many microbatches may be under way. The number doubles until some of them wait, then it grows by one, or
    shrinks by those that wait too long or find a stage full. It changes after as many answers as are under way."""

    def __init__(self, *, largest: int) -> None:
        self.current = min(FIRST_IN_FLIGHT, largest)
        self.largest = largest
        self._is_doubling = True
        self._seen: list[float] = []
        self._first_number = 0
        """The first microbatch that began after the last change; earlier ones do not show its effect."""

    def adapt(self, crowded: float, *, number: int, following: int) -> None:
        """Adapt the limit to what a finished microbatch has seen. `crowded`: microbatches that waited for the busiest
        processor or line of this one's path; `following`: the number of the next one that will be begun."""
        if number < self._first_number:
            return
        self._seen.append(crowded)
        if len(self._seen) < self.current:
            return
        self._first_number = following
        # the lower quartile: in a burst only some microbatches wait, in a lasting queue all of them do
        standing = sorted(self._seen)[len(self._seen) // 4]
        refused = self._seen.count(FULL)
        self._seen.clear()
        if standing >= IDLE or refused:
            self._is_doubling = False
        if refused:  # each refusal has wasted a transfer
            self.current = max(math.ceil(LEAST * self.current), self.current - refused)
        elif standing > CROWDED:
            less = max(LEAST * self.current, min(LESS * self.current, self.current - (standing - AIM)))
            self.current = max(1, int(less))
        elif standing < IDLE:
            self.current = min(self.largest, 2 * self.current if self._is_doubling else self.current + 1)
