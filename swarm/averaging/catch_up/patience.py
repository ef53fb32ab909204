"""Decides whether a transfer that has failed is tried again: it is given up only when it has stopped advancing."""

from __future__ import annotations

import asyncio

RETRY_S = 0.5
SHORT_STALL_S, LONG_STALL_S = 10.0, 600.0
LONG_TRANSFER_S = 60.0
"""A transfer that is large, or has advanced for this long, gets `LONG_STALL_S`"""
MAX_ATTEMPT_S = 30.0
"""No attempt counts for more, since this computer may have slept during it"""


class Patience:
    def __init__(self, *, is_large: bool = False) -> None:
        self.is_long = is_large
        self._clock = asyncio.get_running_loop().time
        self._began_at = self._clock()
        self._most_chunks = 0
        self._stalled_s = 0.0
        self._failed_at: float | None = None

    def on_progress(self, done: int, total: int) -> None:
        """A download that begins anew again and again does not advance."""
        if done > self._most_chunks:
            self._most_chunks = done
            self.is_long |= self._clock() - self._began_at > LONG_TRANSFER_S
            self._stalled_s = 0.0
            self._failed_at = None

    async def retries(self, *, has_donors: bool = True) -> bool:
        """Record a failure and pause. Returns False if it is time to give up."""
        if self._failed_at is not None:
            self._stalled_s += min(self._clock() - self._failed_at, MAX_ATTEMPT_S)
        self._failed_at = self._clock()
        await asyncio.sleep(RETRY_S)
        return self._stalled_s < (LONG_STALL_S if self.is_long and has_donors else SHORT_STALL_S)
