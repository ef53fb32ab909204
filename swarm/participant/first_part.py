"""Which part of the model a peer will hold, and what of it is built before the peer joins."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.host.device import limit_device_memory
from swarm.host.malloc import keep_freed_memory, return_freed_memory
from swarm.host.retention import MINIMAL_RETENTION
from swarm.network.wire.records import Status
from swarm.placement.placement_snapshot import NO_STAGE, PlacedPeer
from swarm.placement.stage_transition import next_fragment
from swarm.train.holding import peer_snapshot
from swarm.train.holding.planner import HoldingPlan, plan_holding
from swarm.train.storage.checkpoint import newest_span


def plan_part(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    *,
    statuses: Mapping[str, Status],
    peer_id: str,
    folder: Path | None = None,
    may_read_text: bool = True,
) -> HoldingPlan:
    """Plan which fragments this peer holds, and prepare the process for as little or as much memory as that leaves.
    `statuses`: of the other peers that are alive. `folder`: of the run, if the peer may have taken part in it before.
    Raises DoesNotFit."""
    previous = NO_STAGE if folder is None else newest_span(folder / "checkpoints")
    plan = plan_holding(
        run, config, device=device, statuses=statuses, peer_id=peer_id, previous=previous, may_read_text=may_read_text
    )
    limit_device_memory(device, config.max_gpu_memory or config.max_memory)
    if plan.planner.memory_mode.retention.name == MINIMAL_RETENTION.name:
        return_freed_memory()
    elif device.type == "cpu" and 2 * plan.needed.main_bytes <= plan.memory_plan.main_limit_bytes:
        keep_freed_memory()
    return plan


def first_part(
    run: RunConfig, plan: HoldingPlan, folder: Path, *, statuses: Mapping[str, Status], peer_id: str
) -> tuple[int, int]:
    """The fragments [first, end) to build before joining. Where other peers have the state of the run, that is only the
    one fragment of the plan that the swarm needs most: the peer serves with it while it loads the others. A peer with a
    checkpoint in the run's `folder` builds all of its plan."""
    is_whole = plan.fragment_span == (0, run.fragments)
    if (
        is_whole
        or run.averaging.method.is_lockstep
        or (folder / "checkpoints").exists()
        or not any(status.held() for status in statuses.values())
    ):
        return plan.fragment_span
    snapshot = peer_snapshot.snapshot_of_peers(run, statuses, plan.planner.fragments())
    first = next_fragment(snapshot, PlacedPeer(peer_id, NO_STAGE, plan.fragment_span, {}, 1.0), set())
    assert first is not None
    return first, first + 1
