"""Limits the time that a peer spends on scoring, and shows long measurements in its status."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator

from swarm.events import Activity, Event, Progress
from swarm.participant.participant import Participant

VALIDATION_SHARE, TRAINING_SHARE, TOTAL_SHARE = 0.02, 0.07, 0.13
"""Of a run's duration: for one validation, for all before the last one, and for all scoring"""
OVERDRAWN_SHARE = 0.1
"""What the validations before the last one may take in a short run"""
SHORTEST_S, LONGEST_VALIDATION_S, LONGEST_SCORECARD_S = 30.0, 300.0, 900.0
QUIET_S, STATUS_S = 5.0, 15.0
"""When a measurement first appears in the status, and how often its progress is updated"""


class OutOfTime(Exception):
    """Ends a measurement, which keeps the outcomes that it has."""


class TimeBudget:
    """Only one thread measures at a time."""

    def __init__(self, peer: Participant, clock: Callable[[], float] = time.monotonic) -> None:
        self._peer, self._clock, self._began = peer, clock, clock()
        self.spent_s = self.tokens_per_s = 0.0
        self.is_training = True
        peer.bus.listen(self._on_event)

    @property
    def total_tokens(self) -> int:
        """The length of the run, which its owner can change."""
        averager = self._peer.averager
        return averager.total_tokens() if averager is not None else self._peer.run.train.total_tokens

    @property
    def validation_s(self) -> float:
        return min(LONGEST_VALIDATION_S, max(SHORTEST_S, VALIDATION_SHARE * self._run_s))

    @property
    def scorecard_s(self) -> float:
        return min(LONGEST_SCORECARD_S, max(SHORTEST_S, TOTAL_SHARE * self._run_s - self.spent_s))

    def allows(self, seconds: float) -> bool:
        """Whether there is time for a validation of this length during training. A short one may overdraw the budget,
        or a run of ten minutes would have no result between the original's and the last."""
        budget_s = SHORTEST_S + TRAINING_SHARE * (self._clock() - self._began)
        limit_s = max(SHORTEST_S, OVERDRAWN_SHARE * self._run_s)
        return self.spent_s + seconds <= min(limit_s, budget_s + min(seconds, SHORTEST_S))

    @contextlib.contextmanager
    def spending(self, what: str, *, blocks_training: bool = False) -> Iterator[Callable[[int, int], None]]:
        """Count the time of a measurement of `what`. Yields a function for its progress, which updates `spent_s`."""
        began, spent_s, trainer = self._clock(), self.spent_s, self._peer.trainer
        show_at = began + QUIET_S

        def on_progress(done: int, total: int) -> None:
            nonlocal show_at
            now = self._clock()
            self.spent_s = spent_s + now - began
            if now < show_at:
                return
            show_at, text = now + STATUS_S, f"{what} ({done:,} of {total:,}, {now - began:.0f} s)"
            waiting = Activity("waiting", f"for the scores of {text}")
            if trainer is None or not self.is_training:
                self._peer.bus.emit(waiting)
            else:
                trainer.scoring = waiting if blocks_training else Activity("training", f"and scoring {text}")

        try:
            yield on_progress
        finally:
            self.spent_s = spent_s + self._clock() - began
            if trainer is not None:
                if blocks_training and self.spent_s - spent_s > QUIET_S:
                    trainer.skip(self.spent_s - spent_s)
                trainer.scoring = None

    @property
    def _run_s(self) -> float:
        """The duration of the whole run. It is estimated from the highest speed, since scoring lowers the speed."""
        expected_s = self.total_tokens / self.tokens_per_s if self.tokens_per_s else math.inf
        return max(expected_s, self._clock() - self._began)

    def _on_event(self, event: Event) -> None:
        if isinstance(event, Activity) and event.state == "leaving":
            self.is_training = False
        elif isinstance(event, Progress):
            self._began = self._began if self.tokens_per_s else self._clock()
            self.tokens_per_s = max(self.tokens_per_s, event.tokens_per_s)
