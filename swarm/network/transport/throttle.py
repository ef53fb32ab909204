"""Enforces the user's upload limit, over all links together.

Only bodies wait. Heartbeats and other envelopes are counted and sent at once; otherwise a peer with a low limit would
be considered dead. To other peers the limit looks like a slow line. The clock is an argument.
"""

import math

ON_TOP = 1.06
"""The bytes on the line for each byte that is written to a link. TCP, IP and encryption add 6 %"""
UPLOAD_BURST_S = 0.2
"""Upload that was unused within this time can be used for a burst"""


class Throttle:
    def __init__(self, bytes_per_s: float = math.inf) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = float("-inf")

    def set_rate(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s

    def reserve(self, size: int, now: float) -> float:
        """Reserve the next free time for `size` bytes, and return when they may be sent. A link that only asked whether
        it may send now would always find that another one has just sent."""
        at = max(self._free_at, now - UPLOAD_BURST_S)
        self._free_at = at + ON_TOP * size / self._bytes_per_s
        return at

    def sent(self, size: int, now: float) -> None:
        """Count bytes that were sent without waiting."""
        self.reserve(size, now)
