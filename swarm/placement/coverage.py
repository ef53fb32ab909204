"""Chooses stages while some fragments have no holder, so that peers cover the model without loading any in vain.

The ends of the model are taken first, because the embedding and the LM head make them the largest fragments, and the
remaining gap stays contiguous. A newcomer does not know who will follow, so it assumes machines like its own and takes
an equal share, which leaves it memory for a faster mode. If the others turn out to be smaller, it extends its stage.

Beside peers with the whole model, the stages form a pipeline of their own. It grows from the first fragment on, since
whole peers send no microbatches, but can compute the rest of one.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

import numpy as np

from swarm.placement.placement_snapshot import FragmentCosts, StageSpan, contains
from swarm.placement.throughput import Bools


def gaps_after(gaps: Bools, stage: StageSpan) -> Bools:
    left = gaps.copy()
    left[slice(*stage)] = False
    return left


def best_covering(gaps: Bools, stages: Iterable[StageSpan]) -> list[StageSpan]:
    """The stages that leave the gaps which are easiest for other peers to fill."""
    costs = {stage: (*_shape(left := gaps_after(gaps, stage)), int(left.sum())) for stage in stages}
    least = min(costs.values(), default=None)
    return [stage for stage, cost in costs.items() if cost == least]


def pipeline_length(gaps: Bools, stage: StageSpan) -> int:
    """The number of fragments before the first gap that `stage` leaves."""
    return int(min(np.flatnonzero(gaps_after(gaps, stage)), default=len(gaps)))


def longest_pipeline(gaps: Bools, stages: Iterable[StageSpan]) -> list[StageSpan]:
    """The stages with which a microbatch gets furthest before it meets a gap."""
    lengths = {stage: pipeline_length(gaps, stage) for stage in stages}
    longest = max(lengths.values())
    return [stage for stage, length in lengths.items() if length == longest]


def peers_needed(gaps: Bools, stages: Collection[StageSpan]) -> float:
    """The fewest peers that fill the gaps if each can hold one of `stages`; infinite if a fragment fits none."""
    count = covered = 0
    for gap in np.flatnonzero(gaps).tolist():
        if gap >= covered:
            count, covered = count + 1, max((end for first, end in stages if first <= gap), default=0)
        if gap >= covered:
            return math.inf
    return count


def equal_share(longest: StageSpan, gaps: Bools, stages: Collection[StageSpan], fragments: FragmentCosts) -> StageSpan:
    """The part of `longest` that is closest to an equal share of the gaps' work, and needs no additional peer."""
    left, peers = gaps_after(gaps, longest), peers_needed(gaps, stages)
    if not gaps[slice(*longest)].any() or peers == math.inf:
        return longest
    work, others = np.array(fragments.work) * gaps, peers_needed(left, stages)

    def suffices(stage: StageSpan) -> bool:
        rest = gaps_after(gaps, stage)
        return _shape(rest) == _shape(left) and peers_needed(rest, stages) == others

    parts = [stage for stage in stages if contains(longest, stage) and gaps[stage[0]] and gaps[stage[1] - 1]]
    return min(filter(suffices, parts), key=lambda stage: abs(work[slice(*stage)].sum() - work.sum() / peers))


def _shape(gaps: Bools) -> tuple[bool, bool, int]:
    """Whether the first and the last fragment are missing, and the number of separate gaps."""
    return bool(gaps[0]), bool(gaps[-1]), int(gaps[0]) + int((gaps[1:] & ~gaps[:-1]).sum())
