"""What placement needs to know of the other peers, from their statuses: which fragments they serve, where they move to,
and how fast they are.

Peers that are about to leave are left out. A peer that has not reported its speed counts as fast as the median. Pure.
"""

import statistics
from collections.abc import Mapping

from swarm.config import RunConfig
from swarm.network.wire.records import Span, Status
from swarm.pipeline.placement.placement_snapshot import (
    NO_STAGE,
    Claim,
    FragmentCosts,
    PlacedPeer,
    PlacementSnapshot,
    StageSpan,
)


def snapshot_of_peers(
    run: RunConfig, statuses: Mapping[str, Status], fragments: FragmentCosts, *, like: PlacementSnapshot | None = None
) -> PlacementSnapshot:
    """The placement of the other trainers. `statuses`: of all other peers that are alive, by peer id; `like`: an
    earlier snapshot, to reuse results."""
    usual = median_speed(run, statuses)
    return PlacementSnapshot(
        [_placed_peer(peer_id, status, reported_speed(run, status) or usual) for peer_id, status in statuses.items()
         if status.role == "trainer" and not status.leaving],
        fragments, like=like,
    )  # fmt: skip


def reported_speed(run: RunConfig, status: Status) -> float:
    """Fragments times tokens a second; 0: not known. A peer with the whole model only reports the tokens that it
    trains."""
    return status.speed or status.tokens_per_s * run.fragments


def median_speed(run: RunConfig, statuses: Mapping[str, Status]) -> float:
    """The median of the peers that have reported their speed; 1 where none has."""
    known = [found for status in statuses.values() if (found := reported_speed(run, status)) > 0]
    return statistics.median(known) if known else 1.0


def _placed_peer(peer_id: str, status: Status, speed: float) -> PlacedPeer:
    serving = _stage(status.serving)
    said = status.claim
    claim = None if said is None else Claim(_stage(said.stage), said.gain, said.heals)
    target = serving if status.target is None else _stage(status.target)
    return PlacedPeer(peer_id, serving, target, {}, speed, claim)


def _stage(span: Span | None) -> StageSpan:
    return NO_STAGE if span is None else (span[0], span[1])
