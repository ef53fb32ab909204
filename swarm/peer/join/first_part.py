"""Which part of the model a peer will hold, and what of it is built before the peer joins."""

import random
import time
from collections.abc import Callable, Mapping

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.home.last_plan import limits_before_upgrade
from swarm.home.run_store import RunStore
from swarm.host.hardware.device import limit_device_memory
from swarm.host.hardware.malloc import keep_freed_memory, return_freed_memory
from swarm.model.architecture import architecture
from swarm.model.support.trial import find_structure
from swarm.network.wire.records import Status
from swarm.pipeline.placement.placement_snapshot import NO_STAGE, PlacedPeer, StageSpan
from swarm.pipeline.placement.stage_transition import next_fragment
from swarm.store.checkpoints import references
from swarm.train.memory import peer_snapshot
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan
from swarm.train.memory.planner import plan_holding
from swarm.train.memory.text_needs import PUBLIC_TEXT, TextNeeds

PLAN_ATTEMPTS, MAX_BACKOFF_S = 8, 1.0


def plan_part(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    *,
    statuses: Mapping[str, Status],
    peer_id: str,
    store: RunStore | None = None,
    text: TextNeeds = PUBLIC_TEXT,
) -> HoldingPlan:
    """Plan which fragments this peer holds, and prepare the process for as little or as much memory as that leaves.
    `statuses`: of the other peers that are alive. `store` is given if the peer may have taken part in the run before.
    Raises DoesNotFit and NeedsConsent."""
    newest = None if store is None else next(references(store, store.checkpoints), None)
    previous = NO_STAGE if newest is None else (newest.entries[0].fragment, newest.entries[-1].fragment + 1)
    plan = plan_holding(
        run,
        config,
        device=device,
        statuses=statuses,
        peer_id=peer_id,
        previous=previous,
        previous_limits=None if store is None else limits_before_upgrade(store),
        text=text,
    )
    _check_can_be_cut(plan)
    limit_device_memory(device, config.max_gpu_memory or config.max_memory)
    if plan.planner.memory_mode.returns_memory:
        return_freed_memory()
    elif device.type == "cpu" and 2 * plan.needed.main_bytes <= plan.memory_plan.main_limit_bytes:
        keep_freed_memory()
    return plan


def _check_can_be_cut(plan: HoldingPlan) -> None:
    """A run's config can have several fragments although its layers cannot be computed one by one."""
    run = plan.planner.run
    is_cut = plan.fragment_span != (0, run.fragments) or plan.planner.memory_mode.offloads_layers
    if is_cut and not find_structure(architecture(run)).has_stages:
        raise DoesNotFit(
            "this peer must hold the whole model, without offloading",
            why="a stage of this model, or a single layer of it, would compute wrong results",
            do="leave out --fragments and --max-fragments, allow more memory (--max-memory), or use a larger machine",
        )


def uncontested_plan(
    make_plan: Callable[[Mapping[str, Status]], HoldingPlan],
    announce: Callable[[HoldingPlan | None], Mapping[str, Status]],
    statuses: Mapping[str, Status],
) -> HoldingPlan:
    """Plan again if another newcomer has chosen the same fragments meanwhile, before either loads them.
    `announce(plan)` exchanges statuses with all peers and returns theirs, so at least one of two rivals notices."""
    for _ in range(PLAN_ATTEMPTS):
        plan = make_plan(statuses)
        whole = (0, len(plan.planner.sizes))
        wanted = set(range(*plan.fragment_span)) - _covered(statuses, whole)
        if plan.fragment_span == whole or not wanted & _covered(announce(plan), whole):
            break
        announce(None)
        time.sleep(random.uniform(0, MAX_BACKOFF_S))
        statuses = announce(None)
    return plan


def _covered(statuses: Mapping[str, Status], whole: StageSpan) -> set[int]:
    """The fragments of other stages. Peers with the whole model are left out, since they would hide every rival."""
    spans = [status.target or status.serving or NO_STAGE for status in statuses.values()]
    return {index for span in spans if tuple(span) != whole for index in range(*span)}


def first_part(
    run: RunConfig, plan: HoldingPlan, store: RunStore, *, statuses: Mapping[str, Status], peer_id: str
) -> tuple[int, int]:
    """The fragments [first, end) to build before joining. Where other peers have the state of the run, that is only the
    one fragment of the plan that the swarm needs most: the peer serves with it while it loads the others. A peer with a
    checkpoint in the run's `store` builds all of its plan."""
    is_whole = plan.fragment_span == (0, run.fragments)
    if (
        is_whole
        or run.averaging.method.is_lockstep
        or store.checkpoints.exists()
        or not any(status.held() for status in statuses.values())
    ):
        return plan.fragment_span
    snapshot = peer_snapshot.snapshot_of_peers(run, statuses, plan.planner.fragments())
    first = next_fragment(snapshot, PlacedPeer(peer_id, NO_STAGE, plan.fragment_span, {}, 1.0), set())
    assert first is not None
    return first, first + 1
