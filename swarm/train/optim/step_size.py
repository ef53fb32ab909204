"""The number of rows in a step of a long run.

Small steps parallelize best, but a step of Muon costs as much as training on three to five tokens for each unit of the
model's width. So the step grows once the run has enough steps, until Muon is a tenth of the arithmetic.
"""

from __future__ import annotations

import math

from swarm.config import RunConfig
from swarm.config.formats import rules_of_format

SMALL_TOKENS_PER_WIDTH = 8
LARGE_TOKENS_PER_WIDTH = 48
FEWEST_STEPS = 800
ENOUGH_STEPS = 20_000
"""With this many, eight peers still count as more than six"""
SLOW_STEP_S = 60.0
FEWEST_PARTIAL_TOKENS = 4096


def small_step_rows(run: RunConfig, width: int) -> int:
    tokens = min(SMALL_TOKENS_PER_WIDTH * width, run.train.total_tokens // FEWEST_STEPS)
    return max(1, tokens // run.train.sequence_length)


def default_step_rows(run: RunConfig, width: int) -> int:
    if not rules_of_format(run.format).grows_steps:
        return small_step_rows(run, width)
    tokens = min(LARGE_TOKENS_PER_WIDTH * width, run.train.total_tokens // ENOUGH_STEPS)
    return max(small_step_rows(run, width), tokens // run.train.sequence_length)


class OwnStep:
    """Lets a slow peer take a part of a grown step, so that its work reaches the rounds and it can stop promptly."""

    def __init__(self, run: RunConfig, width: int) -> None:
        self._most = run.train.batch_sequences
        self._fewest = self._most
        if run.averaging.method.is_long and self._most == default_step_rows(run, width):  # a chosen batch size is kept
            fewest = max(small_step_rows(run, width), FEWEST_PARTIAL_TOKENS // run.train.sequence_length)
            self._fewest = min(self._most, fewest)
        self.rows = self._fewest
        """Of the next step"""

    @property
    def scale(self) -> float:
        """The factor on the learning rate and on the weight decay. With the square root, both the noise and the decay
        for each token stay those of whole steps."""
        return math.sqrt(self.rows / self._most)

    def record(self, seconds: float) -> None:
        """After a step of `rows`."""
        fitting = int(self.rows * SLOW_STEP_S / max(seconds, 1e-6))
        self.rows = min(self._most, max(self._fewest, fitting))
