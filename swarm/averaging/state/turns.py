"""Lets the fragments of a peer take turns on its uplink and in its memory.

Rounds that travel together all arrive late, and leave nothing to downloads or to the household. So of the fragments
that are due, the one that has waited longest goes next, and each round is followed by a rest as long as its transfer.
Members see the same rounds and rates, so they agree on the turns without messages.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection

LINE_SHARE = 0.5
"""The share of the time for which rounds may use the busiest uplink"""
FEWEST_RESTED_ROUNDS = 200
"""A run with fewer rounds needs every one that its uplinks can carry, so a rest ends after that share of the run"""
TURN_S = 30.0
"""A fragment whose rounds fail for this long goes to the end of the queue"""
SLOW_LINE_SHARE = 1 / 3
"""The share of the time for which a slow member uploads. It fits into the rests between the others' rounds"""
MAX_PASSES = 7
"""Consecutive rounds of a fragment in which a slow member may pass"""


class FragmentTurns:
    """Times are seconds on the caller's clock."""

    def __init__(self) -> None:
        self._queued_at: dict[int, float] = {}
        self._first: int | None = None
        self._first_since = 0.0
        self._overtaken: set[int] = set()
        """Fragments that lost their turn to a member who does not hold them, or who has another order"""
        self._versions: dict[int, int] = {}
        self._transfer_s = 0.0
        self._sending_until: dict[int, float] = {}
        self._sent_at = -math.inf
        self._rested_at = -math.inf

    @property
    def is_line_limited(self) -> bool:
        """Whether the bytes of the newest round took a noticeable time."""
        return self._transfer_s > 0

    def on_round(self, fragment: int, version: int, *, transfer_s: float, now: float) -> None:
        """Record that this peer is in a round. Further calls for the same version cost no further rest."""
        self._transfer_s = transfer_s
        if self._versions.get(fragment) == version:
            return
        self._versions[fragment] = version
        self._sent_at = now + transfer_s
        self._sending_until[fragment] = now + transfer_s / LINE_SHARE
        self._first_since = now + transfer_s / LINE_SHARE
        queued_at = self._queued_at.get(fragment, -math.inf)
        self._overtaken |= {other for other, at in self._queued_at.items() if at < queued_at}
        # Idle time counts as rest for one round of each fragment, so that rounds make up for a slow member's upload.
        # A rest that another member has cut short is over, or this peer would never get to open a round again.
        turn_s = transfer_s / LINE_SHARE
        earliest = now - len(self._versions) * turn_s
        self._rested_at = min(max(self._rested_at, earliest), now) + turn_s

    def on_commit(self, fragment: int, *, began_at: float) -> None:
        # Members join simultaneous rounds in different orders, so these get one time, and then follow their index.
        close = (at for at in self._queued_at.values() if abs(at - began_at) < self._transfer_s / 2)
        self._queued_at[fragment] = next(close, began_at)
        self._overtaken.discard(fragment)
        self._sending_until.pop(fragment, None)
        self._first = None if fragment == self._first else self._first

    def is_sending(self, fragment: int, version: int, now: float) -> bool:
        """Whether the bytes of another round than the one to this version are still under way. Estimates would let a
        queue build up, so that lasts until its commit, unless it takes far longer, as with a slow member."""
        return self._versions.get(fragment) != version and any(now < until for until in self._sending_until.values())

    def is_resting(self, fragment: int, version: int, now: float) -> bool:
        """Whether the round to this version has to wait for the uplinks."""
        if self._versions.get(fragment) == version:
            return False
        return now < self._sent_at or (now < self._rested_at and fragment not in self._overtaken)

    def first(self, ready: Collection[int], now: float) -> int | None:
        """The next of the fragments that could open a round now."""
        if self._first is not None and self._first in ready and now - self._first_since > TURN_S:
            self._queued_at[self._first] = now
        first = min(ready, key=lambda index: (self._queued_at.get(index, -math.inf), index), default=None)
        if first is not None and first != self._first:
            self._first = first
            self._first_since = now
        return first


class SlowUploads:
    """Chooses the rounds to which a slow member contributes (round/uplinks.py), evenly among its fragments."""

    def __init__(self) -> None:
        self._passes: dict[int, int] = {}
        self._sent_at = -math.inf
        self._rested_at = -math.inf

    def take_turn(self, fragment: int, *, upload_s: float, now: float) -> bool:
        """Whether to contribute to a round that begins now."""
        passes = self._passes.setdefault(fragment, 0)
        mean_passes = statistics.mean(self._passes.values())
        # A member that is behind does not rest, or many fragments would be due at once and miss their deadlines.
        free_at = self._sent_at if mean_passes >= MAX_PASSES / 2 else self._rested_at
        is_turn = now >= free_at and passes >= mean_passes
        if not is_turn and passes < MAX_PASSES:
            self._passes[fragment] += 1
            return False
        self._passes[fragment] = 0
        self._sent_at = max(self._sent_at, now) + upload_s
        self._rested_at = now + upload_s / SLOW_LINE_SHARE
        return True
