"""Which fragments a peer holds at its start: those that the user chose, or the whole model if it fits the device.

Otherwise the choices are the whole model with offloading, and a stage where the swarm needs it most
(pipeline/placement/). The peer keeps what it held before. Failing that, it covers the most layers that nobody holds,
since no pipeline trains without them. Among the remaining choices, it takes the fastest one on its line
(speed_forecast.py).

A peer with unshared text takes any mode that holds the whole model, and a first stage only if its user agrees.

A new version can plan more memory for the same layers. A peer then exceeds its limit rather than give up layers that it
has held within that limit, since the run would wait for a friend.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch

from swarm.averaging.traffic import USUAL_UPLOAD_BYTES_PER_S
from swarm.config import PeerConfig, RunConfig
from swarm.config.consent import NeedsConsent
from swarm.errors import ConfigError
from swarm.home.last_plan import MemoryLimits
from swarm.host.hardware.device import GPU_RESERVE, available_bytes, free_device_bytes, has_own_memory
from swarm.host.hardware.memory import check_fits
from swarm.model.architecture import architecture
from swarm.model.support.trial import find_structure
from swarm.network.wire.records import Status
from swarm.pipeline.placement.placement import choose_stage
from swarm.pipeline.placement.placement_snapshot import NO_STAGE, PlacedPeer, PlacementSnapshot, StageSpan, contains
from swarm.train.checks.cpu_precision import fastest_cpu_precision
from swarm.train.memory import peer_snapshot
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan, MemoryPlanner, planner_of
from swarm.train.memory.mode_selector import MemoryModeSelector
from swarm.train.memory.speed_forecast import MachineSpeed, added_tokens_per_s
from swarm.train.memory.text_needs import PUBLIC_TEXT, TextNeeds
from swarm.units import format_bytes, parse_bytes


def plan_holding(
    run: RunConfig,
    config: PeerConfig,
    *,
    device: torch.device,
    statuses: Mapping[str, Status],
    peer_id: str,
    previous: StageSpan = NO_STAGE,
    previous_limits: MemoryLimits | None = None,
    text: TextNeeds = PUBLIC_TEXT,
) -> HoldingPlan:
    """Plan which fragments this peer holds, and in which memory mode. `previous`: as in `choose_stage`.
    `previous_limits`: within which an earlier version has held those fragments. Raises ConfigError if the requested
    fragments do not fit, DoesNotFit and NeedsConsent."""
    if device.type == "cpu":
        fastest_cpu_precision(run, config.weights).apply()
    plan = _plan(run, config, device, text.partners(statuses), peer_id, previous, previous_limits, text)
    check_keeps_text_home(plan, config, device, text)
    return plan


def check_keeps_text_home(plan: HoldingPlan, config: PeerConfig, device: torch.device, text: TextNeeds) -> None:
    """Raise NeedsConsent if the plan sends unshared rows to other people's stages."""
    first, end = plan.fragment_span
    if not text.stays_home or first > 0 or end == plan.planner.run.fragments:
        return
    can_spread = len(text.own_peers) > 1 and config.fragment_span is None
    if can_spread and 0 < len(plan_chain(plan, config, device)) <= len(text.own_peers):
        return
    is_limited = config.fragment_span is not None or plan.planner.max_fragments < plan.planner.run.fragments
    cause = "with its limit on fragments" if is_limited else "in its memory"
    instead = "leave out --fragments and --max-fragments" if is_limited else "allow more memory (--max-memory)"
    raise NeedsConsent(
        "your text would leave this machine",
        why=f"{cause}, this peer holds only the first part of the model. The peers with the later parts would "
        "receive every row that it trains on or holds out, word for word",
        do=f"to allow that for this run, add --text-through-stages. To keep the text here, {instead}, or help without "
        "it by holding later layers (--fragments A:B)",
        option="text_through_stages",
        question="Let the other peers of this run read your text?",
    )


def _plan(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    statuses: Mapping[str, Status],
    peer_id: str,
    previous: StageSpan,
    previous_limits: MemoryLimits | None,
    text: TextNeeds,
) -> HoldingPlan:
    has_stages = any(0 < len(status.held()) < run.fragments for status in statuses.values())
    base = replace(_planner_here(run, config, device), is_needed=has_stages)
    modes = MemoryModeSelector(base, config, device=device)
    everything = (0, run.fragments)
    _check_max_fragments(run, config)
    if previous_limits is not None and (grown := _plan_grown(base, config, device, previous, previous_limits)):
        return grown
    if run.objective.samples_answers:
        return _plan_for_sampling(modes, everything, asked=config.fragment_span)
    if config.fragment_span is not None:
        plan = modes.best(config.fragment_span, "as set with --fragments")
        plan = _in_bfloat16_if_needed(plan, base, config, device, "--fragments needs bfloat16, which is very slow here")
        check_fits(plan.memory_plan)
        return plan
    plan = modes.best(everything, "it fits")
    prefers_whole = text.is_unshared and len(text.own_peers) < 2
    if prefers_whole and text.stays_home:
        why = "only in bfloat16, which is very slow here; --text-through-stages allows a faster stage"
        plan = _in_bfloat16_if_needed(plan, base, config, device, why)
    fits = plan.memory_plan.fits and run.fragments <= base.max_fragments
    has_pipeline = has_stages or previous not in (NO_STAGE, everything)
    if fits and (prefers_whole or not (plan.planner.memory_mode.offloads_layers and has_pipeline)):
        return plan
    speed = peer_snapshot.median_speed(run, statuses)
    first_allowed = 1 if text.missing_option else 0
    me = PlacedPeer(peer_id, NO_STAGE, NO_STAGE, {}, speed, first_allowed=first_allowed, has_own_text=text.is_own)
    snapshot = peer_snapshot.snapshot_of_peers(run, statuses, base.fragments())
    return _choose_plan(modes, snapshot, me, _speed_here(config, device), previous, whole=plan if fits else None)


def _in_bfloat16_if_needed(
    plan: HoldingPlan, base: MemoryPlanner, config: PeerConfig, device: torch.device, why: str
) -> HoldingPlan:
    """`--weights auto` uses bfloat16 only where it is fast, unless the peer has to hold these fragments."""
    if not plan.memory_plan.fits and config.weights == "auto":
        with contextlib.suppress(ConfigError):  # the run or the device has no bfloat16
            halved = MemoryModeSelector(base, replace(config, weights="bf16"), device=device)
            return halved.best(plan.fragment_span, why)
    return plan


def plan_chain(first: HoldingPlan, config: PeerConfig, device: torch.device) -> list[HoldingPlan]:
    """The plans, in layer order, of a starter and of the friends with equal machines that it needs for the rest of the
    model. Empty if a fragment needs a larger machine."""
    modes = MemoryModeSelector(first.planner, config, device=device)
    plans = [first]
    friend = PlacedPeer("friend", NO_STAGE, NO_STAGE, {}, 1.0)
    speed = _speed_here(config, device)
    while True:
        peers = [replace(friend, peer_id=str(plan.fragment_span), target=plan.fragment_span) for plan in plans]
        snapshot = PlacementSnapshot(peers, first.planner.fragments())
        if not (gaps := snapshot.gaps(friend)).any():
            return sorted(plans, key=lambda plan: plan.fragment_span)
        plans.append(_choose_plan(modes, snapshot, friend, speed))
        if not gaps[slice(*plans[-1].fragment_span)].any():
            return []


def machines_needed(run: RunConfig, config: PeerConfig, device: torch.device) -> float:
    """How many machines like this one hold the whole model; infinite if a fragment fits into none."""
    try:
        plan = plan_holding(run, config, device=device, statuses={}, peer_id="")
    except DoesNotFit:
        return math.inf
    return len(plan_chain(plan, config, device)) or math.inf


def _check_max_fragments(run: RunConfig, config: PeerConfig) -> None:
    if config.max_fragments is None:
        return
    what = f"--max-fragments {config.max_fragments} is too few"
    if config.fragment_span and len(range(*config.fragment_span)) > config.max_fragments:
        raise ConfigError(what, why=f"--fragments {config.fragments} selects more", do="leave out one of the two")
    if run.objective.samples_answers and run.fragments > config.max_fragments:
        raise ConfigError(what, why="a peer needs the whole model to learn from rewards", do="leave it out")


def _plan_grown(
    base: MemoryPlanner, config: PeerConfig, device: torch.device, previous: StageSpan, limits: MemoryLimits
) -> HoldingPlan | None:
    """The smallest plan for the `previous` fragments, if it exceeds limits that the user has not lowered, and the
    machine has that much memory free."""
    if previous == NO_STAGE or config.fragment_span not in (None, previous):
        return None
    if len(range(*previous)) > base.max_fragments:
        return None
    if _rounded(base.main_bytes) < limits.main_bytes or _rounded(base.gpu_bytes) < limits.gpu_bytes:
        return None
    smallest = MemoryModeSelector(base, config, device=device).best(previous, "").memory_plan
    if smallest.fits:
        return None
    free = _planner_here(base.run, replace(config, max_memory=None, max_gpu_memory=None), device)
    if smallest.main_bytes > free.main_bytes or smallest.gpu_bytes > free.gpu_bytes:
        return None
    enough = replace(
        base, main_bytes=max(base.main_bytes, smallest.main_bytes), gpu_bytes=max(base.gpu_bytes, smallest.gpu_bytes)
    )
    plan = MemoryModeSelector(enough, config, device=device).best(previous, "as at its last start")
    # The table shows the user's limits, which the next start compares with its own.
    memory_plan = replace(plan.memory_plan, main_limit_bytes=base.main_bytes, gpu_limit_bytes=base.gpu_bytes)
    return replace(plan, memory_plan=memory_plan)


def _rounded(num_bytes: int) -> int:
    return parse_bytes(format_bytes(num_bytes))


def _planner_here(run: RunConfig, config: PeerConfig, device: torch.device) -> MemoryPlanner:
    main_bytes = min(available_bytes(), config.max_memory or available_bytes())
    gpu_limit = config.max_gpu_memory or config.max_memory
    gpu_bytes = int((1 - GPU_RESERVE) * free_device_bytes(device, gpu_limit)) if has_own_memory(device) else 0
    if device.type == "mps":
        main_bytes = min(main_bytes, free_device_bytes(device, gpu_limit))
    base = planner_of(run, on_gpu=has_own_memory(device), main_bytes=main_bytes, gpu_bytes=gpu_bytes)
    return replace(
        base,
        spares=config.spare_disk != 0,
        validates=not config.no_validation,
        max_fragments=config.max_fragments or run.fragments,
    )


def _speed_here(config: PeerConfig, device: torch.device) -> Callable[[], MachineSpeed]:
    """The device is timed only if the choice depends on it."""
    upload = config.max_upload or config.expected_upload or USUAL_UPLOAD_BYTES_PER_S
    return functools.cache(lambda: MachineSpeed.measure(device, upload))


def _choose_plan(
    modes: MemoryModeSelector,
    snapshot: PlacementSnapshot,
    me: PlacedPeer,
    speed: Callable[[], MachineSpeed],
    previous: StageSpan = NO_STAGE,
    *,
    whole: HoldingPlan | None = None,
) -> HoldingPlan:
    """`whole` is the plan for the whole model with offloading, if that fits."""
    planners = modes.compact_planners() if whole is None else [modes.most_compact()]
    plans = [] if whole is None else [whole]
    plans += [_plan_stage(modes, planner, snapshot, me, previous) for planner in planners if planner.stage_speeds]
    if not plans:
        raise _does_not_fit(modes.best((0, 1), ""))

    def urgency(plan: HoldingPlan) -> tuple[bool, int]:
        return plan.fragment_span == previous, int(snapshot.gaps(me)[slice(*plan.fragment_span)].sum())

    urgent = [plan for plan in plans if urgency(plan) == max(map(urgency, plans))]
    return urgent[0] if len(urgent) == 1 else max(urgent, key=lambda plan: added_tokens_per_s(plan, speed()))


def _does_not_fit(first_fragment: HoldingPlan) -> DoesNotFit:
    run = first_fragment.planner.run
    can_be_cut = find_structure(architecture(run)).has_stages
    why = "not even one fragment of it" if can_be_cut or run.fragments > 1 else "this run cannot cut it into stages"
    do = "use a machine with more memory, or allow more (--max-memory)"
    if can_be_cut and any(size.num_blocks > 1 for size in first_fragment.planner.sizes):
        do = "use a machine with more memory, allow more (--max-memory), or cut the model into more fragments"
    if not run.averaging.has_default_codec:
        why += f". The codec {run.averaging.codec} cannot decode ranges, so the state cannot be kept in files"
    if run.train.optimizer_spec.torch_class:
        why += f". The optimizer {run.train.optimizer_spec.name} allows neither fewer bits nor offloading"
    return DoesNotFit("this model does not fit", why=f"{why}:\n{first_fragment.memory_plan.table()}", do=do)


def _plan_stage(
    modes: MemoryModeSelector, compact: MemoryPlanner, snapshot: PlacementSnapshot, me: PlacedPeer, previous: StageSpan
) -> HoldingPlan:
    stages = compact.stage_speeds
    if compact.work.on_gpu and not snapshot.gaps(me).any():
        busy = {one: speed for one, speed in stages.items() if compact.stays_busy(one)}
        sliced = _sliced(compact)
        stages = {one: speed for one, speed in busy.items() if sliced.fills_line(range(*one))} or busy or stages
    stage = choose_stage(snapshot, replace(me, stages=stages), previous=previous)
    # a running peer can only switch recomputation on, so the rest of its mode must allow it to extend its stage
    longest = max((one for one in stages if contains(one, stage)), key=lambda one: one[1] - one[0])
    planner = modes.best(longest, "").planner.with_mode(recompute=False).for_stage(stage)
    if planner.memory_mode.recompute and _sliced(planner).fills_line(range(*stage)):
        planner = _sliced(planner)
    return planner.plan_span(stage, "its share, where the swarm needs it most")


def _sliced(planner: MemoryPlanner) -> MemoryPlanner:
    """With the least memory short of recomputing blocks, which would give evicted graphs a third forward pass."""
    return planner.with_mode(recompute=False, forward_sequences=1, keeps_parts=False)


def _plan_for_sampling(
    modes: MemoryModeSelector, everything: tuple[int, int], *, asked: tuple[int, int] | None
) -> HoldingPlan:
    why = "it learns from rewards, so each peer samples answers with the whole model"
    if asked not in (None, everything):
        raise ConfigError("--fragments does not apply to this run", why=why, do="leave it out")
    plan = modes.best(everything, "it fits")
    if not plan.memory_plan.fits:
        raise DoesNotFit(
            "this run needs the whole model, which does not fit",
            why=f"{why}:\n{plan.memory_plan.table()}",
            do="use a machine with more memory, or allow more (--max-memory)",
        )
    return plan
