"""Chooses the states for a checkpoint, so that the holders of the same fragments save the same versions.

They are the states when all fragments have passed a multiple of the *stride*: the smallest power of two in tokens that
takes at least a peer's interval between checkpoints. Peers with different strides share those of the longer one.
"""

import math
from collections.abc import Sequence

from swarm.averaging.state.global_state import GlobalState

MOST_INTERVALS = 2.5
"""At a steady speed, a stride takes less than two intervals. After this many, a peer saves the states that it has"""


class CommonVersions:
    def __init__(self) -> None:
        self.due: list[GlobalState] = []
        """The states to save now, if any"""
        self.has_company = False
        """Whether other holders have signed the last commit"""
        self._interval_s = 0.0
        self._tokens = 0
        self._first: tuple[int, float] | None = None
        """The tokens and the time from which the speed is measured"""

    def on_saved(self, interval_s: float) -> None:
        """Record that a checkpoint was saved, and the interval until the next one. With an interval of 0, nothing
        becomes due. Any thread may call it."""
        self._interval_s = interval_s
        self.due = []

    def choose_due_states(self, states: Sequence[GlobalState], now: float, *, has_company: bool) -> None:
        before = self._tokens
        self._tokens = min((state.tokens for state in states), default=0)
        self.has_company = has_company
        if not has_company or self._first is None or self._tokens < before:
            self._first = self._tokens, now
        first_tokens, first_at = self._first
        if self._tokens <= before or now <= first_at or not self._interval_s:
            return
        tokens_per_s = (self._tokens - first_tokens) / (now - first_at)
        stride = 2 ** math.ceil(math.log2(max(1.0, tokens_per_s * self._interval_s)))
        if before // stride < self._tokens // stride:
            self.due = list(states)
            self._first = self._tokens, now
        elif now - first_at > MOST_INTERVALS * self._interval_s:
            self._first = self._tokens, now
