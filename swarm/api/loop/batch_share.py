"""Divides the batches of a loader with a fixed order among the peers, which need no message for that.

A peer's place in its data is the steps that it has taken plus those that it has skipped. The place stays at the swarm's
position or a little behind it. So a friend who takes over begins where the last one has stopped, a lone script skips
nothing, and a loop does not run out of data before its run is complete.

On the way there, a peer trains on the batches whose number falls into its interval, and skips the others.
"""

import math
import statistics
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from swarm.api.loop.usual_count import UsualCount

GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
"""Its multiples fall evenly into any interval"""


class Skipping(NamedTuple):
    """Which batches a peer skips. Ranks that have the same value skip the same ones of their loaders."""

    least: float = 0.0
    """The steps that it must have skipped since its start, since others have read that far"""
    most: float = 0.0
    """The steps that it may have skipped"""
    interval: tuple[float, float] = (0.0, 1.0)
    """Its part of the numbers from 0 to 1"""


def own_interval(me: str, others: Collection[str], trained: Mapping[str, int]) -> tuple[float, float]:
    """A peer's interval, which is in proportion to what it has `trained` in its last round."""
    usual = statistics.fmean(trained.values()) if trained else 1
    weights = {peer_id: trained.get(peer_id, usual) for peer_id in {me, *others}}
    start = sum(weight for peer_id, weight in weights.items() if peer_id < me)
    total = sum(weights.values())
    return start / total, (start + weights[me]) / total


class BatchShare:
    def __init__(self) -> None:
        self.skipping = Skipping()
        self.has_skipped_pass = False
        """Whether the newest batch is all that was left of its pass"""
        self._skipped = 0
        self._given = 0
        """The batches since the last step"""
        self._per_step = UsualCount()

    @property
    def skipped_steps(self) -> float:
        return self._skipped / (self._per_step.value or 1)

    def note_step(self) -> None:
        self._per_step.add(self._given)
        self._given = 0

    def select[T](self, batches: Iterable[T]) -> Iterator[T]:
        """Yield this peer's batches of one pass. That is at least one, since scripts do not expect an empty epoch."""
        spare: list[T] = []
        has_given = False
        for number, batch in enumerate(batches):
            if self._skips(number):
                self._skipped += 1
                spare = [] if has_given else [batch]
                continue
            spare = []
            has_given = True
            self.has_skipped_pass = False
            self._given += 1
            yield batch
        for batch in spare:
            self.has_skipped_pass = True
            self._skipped -= 1
            self._given += 1
            yield batch

    def _skips(self, number: int) -> bool:
        least, most, (start, end) = self.skipping
        is_own = start <= number * GOLDEN_RATIO % 1 < end
        return self.skipped_steps < least or (not is_own and self.skipped_steps < most)
