"""The number of rows in a step of a long run.

Small steps parallelize best, but a step of Muon costs as much as training on three to five tokens for each unit of the
model's width. So the step grows once the run has enough steps, until Muon is a tenth of the arithmetic.
"""

import math

from swarm.config import RunConfig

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
    tokens = min(LARGE_TOKENS_PER_WIDTH * width, run.train.total_tokens // ENOUGH_STEPS)
    return max(small_step_rows(run, width), tokens // run.train.sequence_length)


def fewest_step_rows(run: RunConfig, width: int) -> int:
    """The smallest part of a step that a peer may take. A batch size that the owner has chosen is kept."""
    rows = run.train.batch_sequences
    if not run.averaging.method.is_long or rows != default_step_rows(run, width):
        return rows
    return min(rows, max(small_step_rows(run, width), FEWEST_PARTIAL_TOKENS // run.train.sequence_length))


class OwnStep:
    """Lets a slow peer take a part of a grown step, so that its work reaches the rounds and it can stop promptly.

    `most_rows` is the number that the peer has memory for, if that is less than a whole step."""

    def __init__(self, run: RunConfig, width: int, *, most_rows: int = 0) -> None:
        self._train = run.train
        self._most = most_rows or run.train.batch_sequences
        self._fewest = min(self._most, fewest_step_rows(run, width))
        self.most_tokens = self._most * run.train.sequence_length
        self.rows = self._fewest
        """The rows of the next step"""

    @property
    def scale(self) -> float:
        """The factor that `scale_of` gives for the next step."""
        return self.scale_of(self.rows * self._train.sequence_length)

    def scale_of(self, tokens: int) -> float:
        """The factor on the learning rate and on the weight decay. With the square root, both the noise and the decay
        for each token stay those of whole steps."""
        return math.sqrt(min(1.0, tokens / self._train.step_tokens))

    def record(self, seconds: float) -> None:
        """Adapt the number of rows to the duration of a step of `rows`."""
        fitting = int(self.rows * SLOW_STEP_S / max(seconds, 1e-6))
        self.rows = min(self._most, max(self._fewest, fitting))

    def is_overdue(self, tokens: int, waited_s: float) -> bool:
        """Whether a stage should step with the part of a step that it has collected. A slow origin sends such a part
        about every `SLOW_STEP_S`, so the limit is lower."""
        return tokens >= self._fewest * self._train.sequence_length and waited_s >= SLOW_STEP_S / 2
