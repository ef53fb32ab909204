"""Limits the time that a peer spends on scoring, and shows long measurements in its status."""

import contextlib
import math
import time
from collections.abc import Callable, Iterator

from swarm.evaluation.generation import FIRST_BATCH_ROWS
from swarm.evaluation.online.measured_peer import TimedPeer
from swarm.events import Activity, Check, Event, Progress
from swarm.host import operations
from swarm.units import format_count

LOSS_SHARE = 0.007
"""The share of a run's duration for the first held-out loss. Its rows are measured again after each tenth of the run"""
ANSWERS_SHARE = 0.025
"""The same for the original's answers. Those of a trained model usually take much less"""
OPTIONAL_SHARE = 0.07
"""A share of the time so far. Beyond it, only what `should_score` guarantees and the loss are measured"""
TOTAL_SHARE = 0.13
"""The scorecard gets what remains of this share"""
SCORED_PARTS = 4
SHORTEST_LOSS_S = 10.0
SHORTEST_S, LONGEST_VALIDATION_S, LONGEST_SCORECARD_S = 30.0, 300.0, 900.0
QUIET_S = 5.0
"""When a measurement appears in the status"""


class OutOfTime(Exception):
    """Ends a measurement, which keeps the outcomes that it has."""


def skipped_validation(tokens: int, reason: str) -> Check:
    return Check("held out", f"skipped the validation at {format_count(tokens)} tokens: {reason}", 0.0)


class TimeBudget:
    """Limits the time that scoring takes from training. Only one thread measures at a time."""

    def __init__(self, peer: TimedPeer, clock: Callable[[], float] = time.monotonic) -> None:
        self._peer = peer
        self._clock = clock
        self._began = clock()
        self.spent_s = self.tokens_per_s = 0.0
        self.is_training = True
        self._scored_part: int | None = None
        self._score_s = 0.0
        self._trained_tokens = 0
        self._is_too_slow = False
        peer.bus.listen(self._on_event)

    @property
    def total_tokens(self) -> int:
        """The length of the run, which its owner can change."""
        view = self._peer.run_view
        return view.total_tokens() if view is not None else self._peer.run.train.total_tokens

    @property
    def loss_s(self) -> float:
        """The time limit of the first loss."""
        return min(LONGEST_VALIDATION_S / 2, max(SHORTEST_LOSS_S, LOSS_SHARE * self._run_s))

    @property
    def answers_s(self) -> float:
        """The time limit of the first answers."""
        return min(LONGEST_VALIDATION_S, max(SHORTEST_S, ANSWERS_SHARE * self._run_s))

    @property
    def scorecard_s(self) -> float:
        """The time limit of the scorecard. It follows the tokens that were trained, since the owner may have stopped
        the run early."""
        trained_s = self._duration_s(self._trained_tokens)
        return min(LONGEST_SCORECARD_S, max(SHORTEST_S, TOTAL_SHARE * trained_s - self.spent_s))

    def allows(self, seconds: float) -> bool:
        """Whether there is time for an optional measurement of this length."""
        return self.spent_s + seconds <= max(SHORTEST_S, OPTIONAL_SHARE * (self._clock() - self._began))

    def should_score(self, tokens: int) -> bool:
        """Whether to generate answers with the weights of a milestone. Each quarter of the run gets one score, unless
        a single batch of a trained model exceeds the limit. The original's duration says little about that."""
        is_due = self._part_of(tokens) != self._scored_part and not self._is_too_slow
        return is_due or self.allows(self._score_s)

    def record_score(self, tokens: int, seconds: float, answers: int) -> None:
        """Record the duration of a trained model's validation, and how many answers it has scored."""
        self._scored_part = self._part_of(tokens)
        self._score_s = seconds
        self._is_too_slow = answers <= FIRST_BATCH_ROWS and seconds > self.answers_s

    def _part_of(self, tokens: int) -> int:
        return SCORED_PARTS * tokens // self.total_tokens

    @contextlib.contextmanager
    def spending(self, what: str, *, blocks_training: bool = False) -> Iterator[Callable[[int, int], None]]:
        """Count the time of a measurement of `what`. Yields a function for its progress, which updates `spent_s`."""
        began = self._clock()
        spent_s = self.spent_s
        trainer = self._peer.trainer
        show_at = began + QUIET_S

        def on_progress(done: int, total: int) -> None:
            nonlocal show_at
            now = self._clock()
            self.spent_s = spent_s + now - began
            operation.done = done
            operation.total = total
            operations.advance()
            if now < show_at:
                return
            show_at = math.inf
            waiting = Activity("waiting", f"for the scores of {what}")
            if trainer is None or not self.is_training:
                self._peer.bus.emit(waiting)
            else:
                trainer.scoring = waiting if blocks_training else Activity("training", f"and scoring {what}")

        try:
            with operations.track(f"scoring {what}", topic=operations.SCORING) as operation:
                yield on_progress
        finally:
            self.spent_s = spent_s + self._clock() - began
            if trainer is not None:
                if blocks_training and self.spent_s - spent_s > QUIET_S:
                    trainer.skip(self.spent_s - spent_s)
                trainer.scoring = None

    @property
    def _run_s(self) -> float:
        return self._duration_s(self.total_tokens)

    def _duration_s(self, tokens: int) -> float:
        """It is estimated from the highest speed, since scoring lowers the speed."""
        expected_s = tokens / self.tokens_per_s if self.tokens_per_s else math.inf
        return max(expected_s, self._clock() - self._began)

    def _on_event(self, event: Event) -> None:
        if isinstance(event, Activity) and event.state == "leaving":
            self.is_training = False
        elif isinstance(event, Progress):
            self._began = self._began if self.tokens_per_s else self._clock()
            self.tokens_per_s = max(self.tokens_per_s, event.tokens_per_s)
            self._trained_tokens = event.swarm_tokens
