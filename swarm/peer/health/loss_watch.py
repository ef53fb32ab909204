"""Compares a peer's training losses with the best one that the run has had on the same text."""

import math
import statistics
from collections import deque
from typing import NamedTuple

from swarm.config.data import PhaseConfig
from swarm.network.wire.records import LossRecord

LOSS_WINDOW_STEPS = 9
FEWEST_BEST_STEPS = 3
BEST_WINDOW_STEPS = 100
"""The best loss is a median of up to this many steps, so that an easy document does not set it"""
COLLAPSE_NATS = 3.0
LOWEST_COLLAPSED_LOSS = 6.0
"""Roughly the loss of guessing tokens by their frequency. Below it, a rise may only mean that the text is harder"""
GOOD_NATS = 1.0
"""Weights are worth returning to if their loss is at most this far above the best one"""
MIXED_ROWS = 32
"""A mixture is judged by the mean of this many rows. A healthy model can have 3 nats on one kind of row, and 9 on
another, such as the masked spans of UL2"""


def rows_to_average(phase: PhaseConfig) -> int:
    return MIXED_ROWS if len(phase.mixture) > 1 or phase.spec.has_sentinels else 1


def is_collapsed(loss: float, best: float | None) -> bool:
    if not math.isfinite(loss):
        return True
    return best is not None and loss > max(best + COLLAPSE_NATS, LOWEST_COLLAPSED_LOSS)


class _Step(NamedTuple):
    loss: float
    swarm_tokens: int
    is_high: bool
    """Decided on arrival, because the run's best loss can fall far during the window of a slow peer"""


class LossWatch:
    def __init__(self, record: LossRecord) -> None:
        self.record = record
        self._steps: deque[_Step] = deque(maxlen=LOSS_WINDOW_STEPS)
        self._losses: deque[float] = deque(maxlen=BEST_WINDOW_STEPS)

    @property
    def is_high(self) -> bool:
        """Whether the loss was collapsed in most of the last `LOSS_WINDOW_STEPS`."""
        return 2 * sum(step.is_high for step in self._steps) > LOSS_WINDOW_STEPS

    def add(self, loss: float, swarm_tokens: int) -> None:
        if math.isfinite(loss):
            self._losses.append(loss)
        else:
            loss = math.inf
        self._steps.append(_Step(loss, swarm_tokens, is_collapsed(loss, self.record.best)))
        if len(self._losses) >= FEWEST_BEST_STEPS:
            self.lower_best(statistics.median(self._losses))
        best = self.record.best
        if best is not None and statistics.median(step.loss for step in self._steps) <= best + GOOD_NATS:
            self.record = self.record.model_copy(update={"good_tokens": self._steps[0].swarm_tokens})

    def lower_best(self, loss: float) -> None:
        if self.record.best is None or loss < self.record.best:
            self.record = self.record.model_copy(update={"best": loss})
