"""Measures the rate at which the bodies of rounds leave this peer. Statuses announce it (round/uplinks.py).

It is the rate that rounds get, so it falls with `--max-upload`, during a backup and while this peer serves a download.
"""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator

from swarm.network.wire.records import MAX_UPLOAD_RATE

SAMPLE_S = 3.0
"""A measurement covers at least this much sending, since bytes are acknowledged only in units of 64 kB"""
LONG_SAMPLE_S = 10.0
"""An overloaded uplink is never idle, so after this time the rate is lowered without waiting for that"""
MIN_CHANGE = 1.4
"""The rate changes only by at least this factor, because a part loses its error feedback with its reducer"""


class UploadMeter:
    """Shared by all fragments of a peer."""

    def __init__(self) -> None:
        self.bytes_per_s = 0
        """0 until it is measured"""
        self._sending: Counter[str] = Counter()
        self._counted_until = 0.0
        self._busy_s = 0.0
        self._sent_bytes = 0
        self._unfinished: dict[str, int] = {}
        """The size of a body of which an unknown part has left, by receiver"""
        self._is_valid = True

    @contextlib.contextmanager
    def timing(
        self, receiver: str, num_bytes: int, *, is_linked: Callable[[str], bool], clock: Callable[[], float]
    ) -> Iterator[None]:
        """Time the sending of a body. Waiting for a receiver that is not linked says nothing about the uplink."""
        if not num_bytes or not is_linked(receiver):
            yield
            return
        if not self._sending.total():
            self._counted_until = clock()
        self._sending[receiver] += 1
        self._unfinished[receiver] = num_bytes
        try:
            yield
            self._sent_bytes += num_bytes
            if self._sending[receiver] == 1:
                del self._unfinished[receiver]
        finally:
            self._is_valid &= is_linked(receiver)
            self._sending[receiver] -= 1
            self._update(clock())

    def on_wake(self, bytes_per_s: int) -> None:
        """Return to the rate from before this computer slept, since the sleep has counted as sending."""
        self.bytes_per_s = bytes_per_s
        self._is_valid = not self._sending.total()

    def _update(self, now: float) -> None:
        self._busy_s += now - self._counted_until
        self._counted_until = now
        rate = self._measured_rate()
        is_lower = not self.bytes_per_s or rate * MIN_CHANGE <= self.bytes_per_s
        if self._sending.total():
            if rate and is_lower and self._busy_s >= LONG_SAMPLE_S:
                self.bytes_per_s = rate
        elif self._busy_s >= SAMPLE_S or self._sent_bytes > SAMPLE_S * self.bytes_per_s:
            if rate and (is_lower or rate >= self.bytes_per_s * MIN_CHANGE):
                self.bytes_per_s = rate
            self._begin_sample()

    def _measured_rate(self) -> int:
        if not self._is_valid or not self._busy_s:
            return 0
        most_bytes = self._sent_bytes + sum(self._unfinished.values())
        return min(math.ceil(most_bytes / self._busy_s), MAX_UPLOAD_RATE)

    def _begin_sample(self) -> None:
        self._sending.clear()
        self._unfinished.clear()
        self._busy_s = 0.0
        self._sent_bytes = 0
        self._is_valid = True
