"""Moves a peer from one stage to another without a break: which fragment to load next, and what to serve meanwhile.

Fragments are loaded one at a time, those that no peer serves first. A newcomer serves the first one as soon as it has
it. A peer that moves serves its old stage until what it has of the new one is worth more to the swarm, or until the old
one takes room that it needs. Fragments that are loaded and not yet served are in host memory or on the disk.

Petals and SWARM stop serving, load everything, and start again.
"""

from collections.abc import Collection, Set

import numpy as np

from swarm.pipeline.placement.placement_snapshot import (
    NO_STAGE,
    PlacedPeer,
    PlacementSnapshot,
    StageSpan,
    contains,
    longest_stages,
)


def next_fragment(snapshot: PlacementSnapshot, me: PlacedPeer, have: Set[int]) -> int | None:
    """The fragment to load next on the way to `me.target`; None when the peer has all of them in `have`.

    Fragments that no other peer serves come first, then those beside one that it has there. Of several, the one with
    the lowest rate is chosen.
    """
    missing = [fragment for fragment in range(*me.target) if fragment not in have]
    if not missing:
        return None
    rates = snapshot.served_rates(me)
    inside = {fragment for fragment in have if me.target[0] <= fragment < me.target[1]}
    beside = [fragment for fragment in missing if fragment - 1 in inside or fragment + 1 in inside]
    gaps = [fragment for fragment in missing if rates[fragment] == 0]
    return min(gaps or beside or missing, key=lambda fragment: (rates[fragment], fragment not in beside, fragment))


def stage_to_serve(snapshot: PlacementSnapshot, me: PlacedPeer, have: Collection[int]) -> StageSpan:
    """The stage to serve now: the target once it is complete, before that the most valuable one that `have` allows."""
    if all(fragment in have for fragment in range(*me.target)):
        return me.target
    options = longest_stages({stage for stage in me.stages if all(index in have for index in range(*stage))})
    wider = [option for option in options if contains(option, me.serving)]
    if len(options) == 1 and (wider or me.serving == NO_STAGE):
        return options[0]
    worths = snapshot.placement_values(me, np.array(options, dtype=np.int64).reshape(-1, 2), serving=True).tolist()

    def value(index: int) -> tuple[float, int]:
        first, end = options[index]
        return round(worths[index], 9), min(end, me.target[1]) - max(first, me.target[0])

    return options[max(range(len(options)), key=value)] if options else NO_STAGE
