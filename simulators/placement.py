"""Peers for tests of placement."""

import functools

from swarm.pipeline.placement.placement_snapshot import StageSpan


@functools.cache
def stages_within(room: int, sizes: tuple[int, ...]) -> dict[StageSpan, float]:
    """`PlacedPeer.stages` of a peer with this much room for fragments of these sizes."""
    spans = ((first, end) for first in range(len(sizes)) for end in range(first + 1, len(sizes) + 1))
    return {span: 1.0 for span in spans if sum(sizes[slice(*span)]) <= room}
