"""Which fragments a peer holds at its start: those that the user chose, or the whole model if it fits, or a stage where
the swarm needs it most (placement/placement.py).

The plan counts all that training and averaging keep in memory. A peer with the whole model plans its own training and
validation first, and gives what is left to the microbatches of other peers. Before it gives up the whole model, it
streams as few layers of a frozen base as it must. A stage that is too large takes a mode with less memory
(memory_modes.py) before it gives up its room for four microbatches, without which stages would take turns.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count, groupby
from typing import Any

import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.policy import max_bits
from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError, SwarmError
from swarm.host.device import GPU_RESERVE, available_bytes, free_device_bytes, has_own_memory
from swarm.host.memory import (
    BF16_BYTES,
    FP32_BYTES,
    BlockBytes,
    MemoryPlan,
    StageSize,
    Workload,
    check_fits,
    plan_memory,
    sampling_bytes,
)
from swarm.host.retention import MINIMAL_RETENTION
from swarm.model.base.cpu_panels import has_panel_kernel
from swarm.model.chunked_loss import CHUNK_TARGETS, has_chunked_loss
from swarm.model.compute.autocast import has_fast_bf16
from swarm.model.compute.compact_rows import GPU_LENGTH_MULTIPLE, METAL_LENGTH_MULTIPLE, avoids_square_masks
from swarm.model.compute.packed_mask import MASK_KEYS
from swarm.model.compute.sliced_head import SLICE_ROWS
from swarm.model.fragments import fragments_of
from swarm.model.lora import is_adapted
from swarm.model.objectives.sampling import cache_values
from swarm.model.recompute import BlockForward, plain_forward
from swarm.model.segment_support import longest_packed_row
from swarm.model.skeleton import build_skeleton
from swarm.network.wire.records import PieceLimits, Status
from swarm.placement.placement import choose_stage
from swarm.placement.placement_snapshot import (
    NO_STAGE,
    FragmentCosts,
    PlacedPeer,
    PlacementSnapshot,
    StageSpan,
    contains,
)
from swarm.train.holding import peer_snapshot
from swarm.train.holding.base_placement import BaseSizes
from swarm.train.holding.block_memory import BlockMeter, BlockSetting
from swarm.train.holding.fragment_sizes import fragment_sizes
from swarm.train.holding.memory_modes import MemoryMode, memory_modes
from swarm.train.holding.microbatches import (
    GPU_FORWARD_TOKENS,
    MAX_IN_FLIGHT,
    STAGE_IN_FLIGHT,
    microbatch_sequences,
    own_in_flight,
)
from swarm.train.optim.muon import largest_stack

MEASURE_ABOVE_BYTES = 100_000_000
"""if the upper bound of a step's activations is smaller, measuring them would change nothing"""
RECOMPUTE_SPEED = 0.7
"""relative speed with recomputation, which adds a pass to the two or three of a step"""


class DoesNotFit(SwarmError):
    """This machine cannot train any part of the run."""


@dataclass(frozen=True)
class HoldingPlan:
    fragment_span: tuple[int, int]
    """fragments [first, end)"""
    max_in_flight: int
    """microbatches, its own and those of others, that the peer has memory for at once"""
    memory_plan: MemoryPlan
    description: str
    """which fragments, and why"""
    planner: MemoryPlanner
    """Plans the stages that the peer may move to later"""
    spares_fit: bool = True
    """False: there is no memory left for spare copies of other fragments. They never make a stage smaller"""

    @property
    def needed(self) -> MemoryPlan:
        """The part of `memory_plan` that the peer's own training takes. The rest is used only on demand: by further
        microbatches, and by old versions that newcomers download."""
        mode, is_whole = self.planner.memory_mode, self.fragment_span == (0, len(self.planner.sizes))
        run, kept, sizes = self.planner.run, mode.retention, self.planner.sizes[slice(*self.fragment_span)]
        values = math.ceil(run.train.total_tokens / run.averaging.tokens_per_round) * sum(
            size.num_parameters for size in sizes
        )
        kept = replace(  # a short run does not fill its history
            kept,
            leases=0,
            results_bytes=min(kept.results_bytes, _result_bytes(run, values)),
            own_contribution_values=min(kept.own_contribution_values, values // len(sizes)),
        )
        alone = replace(self.planner, memory_mode=replace(mode, retention=kept))
        return alone.memory_of(range(*self.fragment_span), 0 if is_whole else 1)

    @property
    def prompts_at_once(self) -> int:
        """Prompts whose answers can be sampled together, in a run that learns from rewards."""
        work = replace(self.planner.work, uses_bf16=self.planner.memory_mode.uses_bf16)
        return max(1, sampling_bytes(self.needed, on_gpu=work.on_gpu) // max(1, work.cache_bytes))

    @property
    def memory_summary(self) -> str:
        return f"needs {self.needed.summary}"

    def computed_by(self, forward: BlockForward) -> HoldingPlan:
        mode = replace(self.planner.memory_mode, block_forward=forward)
        return replace(self, planner=replace(self.planner, memory_mode=mode))


def plan_holding(
    run: RunConfig,
    config: PeerConfig,
    *,
    device: torch.device,
    statuses: Mapping[str, Status],
    peer_id: str,
    previous: StageSpan = NO_STAGE,
    may_read_text: bool = True,
) -> HoldingPlan:
    """`previous`: as in `choose_stage`. Raises ConfigError if the requested fragments do not fit, and DoesNotFit."""
    has_stages = any(0 < len(status.held()) < run.fragments for status in statuses.values())
    base = replace(_planner_here(run, config, device), is_needed=has_stages)
    modes = MemoryModeSelector(base, config, device=device)
    everything = (0, run.fragments)
    if run.objective.samples_answers:
        return _plan_for_sampling(modes, everything, asked=config.fragment_span)
    if config.fragment_span is not None:
        plan = modes.best(config.fragment_span, "as set with --fragments")
        check_fits(plan.memory_plan)
        return plan
    plan = modes.best(everything, "it fits")
    if plan.memory_plan.fits:
        return plan
    speed = peer_snapshot.median_speed(run, statuses)
    me = PlacedPeer(peer_id, NO_STAGE, NO_STAGE, {}, speed, first_allowed=0 if may_read_text else 1)
    return _plan_stage(modes, peer_snapshot.snapshot_of_peers(run, statuses, base.fragments()), me, previous)


def plan_chain(first: HoldingPlan, config: PeerConfig, device: torch.device) -> list[HoldingPlan]:
    """The plans, in layer order, of a starter and of the friends with equal machines that it needs for the rest of the
    model. Empty if a fragment needs a larger machine."""
    modes, plans = MemoryModeSelector(first.planner, config, device=device), [first]
    friend = PlacedPeer("friend", NO_STAGE, NO_STAGE, {}, 1.0)
    while True:
        peers = [replace(friend, peer_id=str(plan.fragment_span), target=plan.fragment_span) for plan in plans]
        snapshot = PlacementSnapshot(peers, first.planner.fragments())
        if not (gaps := snapshot.gaps(friend)).any():
            return sorted(plans, key=lambda plan: plan.fragment_span)
        plans.append(_plan_stage(modes, snapshot, friend))
        if not gaps[slice(*plans[-1].fragment_span)].any():
            return []


def _planner_here(run: RunConfig, config: PeerConfig, device: torch.device) -> MemoryPlanner:
    main_bytes = min(available_bytes(), config.max_memory or available_bytes())
    gpu_limit = config.max_gpu_memory or config.max_memory
    gpu_bytes = int((1 - GPU_RESERVE) * free_device_bytes(device, gpu_limit)) if has_own_memory(device) else 0
    if device.type == "mps":
        main_bytes = min(main_bytes, free_device_bytes(device, gpu_limit))
    base = planner_of(run, on_gpu=has_own_memory(device), main_bytes=main_bytes, gpu_bytes=gpu_bytes)
    return replace(base, spares=config.spare_disk != 0, validates=not config.no_validation)


def _plan_stage(
    modes: MemoryModeSelector, snapshot: PlacementSnapshot, me: PlacedPeer, previous: StageSpan = NO_STAGE
) -> HoldingPlan:
    compact = modes.most_compact()
    if not (stages := compact.stage_speeds):
        raise DoesNotFit(
            "this model does not fit",
            why="not even one fragment of it:\n" + compact.plan_span((0, 1), "").memory_plan.table(),
            do="use a machine with more memory, allow more (--max-memory), or cut the model into more fragments",
        )
    if compact.work.on_gpu and not snapshot.gaps(me).any():
        stages = {one: speed for one, speed in stages.items() if compact.concurrency(one) == STAGE_IN_FLIGHT} or stages
    stage = choose_stage(snapshot, replace(me, stages=stages), previous=previous)
    # a running peer can only switch recomputation on, so the rest of its mode must allow it to extend its stage
    longest = max((one for one in stages if contains(one, stage)), key=lambda one: one[1] - one[0])
    planner = modes.best(longest, "").planner.with_mode(recompute=False).for_stage(stage)
    return planner.plan_span(stage, "its share, where the swarm needs it most")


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


class MemoryModeSelector:
    """Tries the memory modes that this machine can use, from the fastest to the one that takes least memory."""

    def __init__(
        self,
        planner: MemoryPlanner,
        config: PeerConfig,
        *,
        device: torch.device,
        problem: Callable[..., str] | None = None,
        fast_bf16: bool | None = None,
    ) -> None:
        """`planner`: its own memory mode does not matter. `problem`, `fast_bf16`: as in `memory_modes`."""
        run, has_flash = planner.run, has_fast_bf16(device) if fast_bf16 is None else fast_bf16
        work = replace(planner.work, mask_keys=0) if config.compile else planner.work
        self._planner = replace(planner, work=work, device_type=device.type, has_flash_attention=has_flash)
        largest = max(size.num_parameters for size in planner.sizes)
        round_bytes = _result_bytes(run, largest)
        self._modes = memory_modes(run, config, device, round_bytes=round_bytes, problem=problem, fast_bf16=fast_bf16)
        self._known: list[MemoryPlanner] = []
        # the compiler can trace neither streaming nor panels, and Apple's GPU has no memory of its own to save
        self._may_stream = device.type in ("cuda", "xpu") and bool(planner.base.blocks) and not config.compile
        self._may_add_panels = device.type == "cpu" and bool(planner.base.panel_bytes) and not config.compile

    def best(self, part: tuple[int, int], why: str) -> HoldingPlan:
        """The plan for these fragments in the first mode in which they fit, or in the last one if they fit in none."""
        is_whole = part == (0, len(self._planner.sizes))
        for planner, least in self._for_whole_model() if is_whole else self._for_stage(part):
            if planner.memory_of(range(*part), least).fits:
                break
        if is_whole and self._may_add_panels and not planner.memory_mode.uses_bf16 and has_panel_kernel():
            faster = planner.with_mode(has_panels=True)
            planner = faster if faster.memory_of(range(*part), least).fits else planner
        return planner.plan_span(part, why, least=least)

    def most_compact(self) -> MemoryPlanner:
        """In the mode in which most fragments fit, or the one that takes the least memory if not even one does. For a
        small model that is not the mode with the fewest bits, because 8-bit moments need a library of 70 MB."""
        least = [replace(level[-1], validates=False) for level in self._levels()]
        best = max(least, key=MemoryPlanner.longest)
        return best if best.longest() else least[-1]

    def _for_stage(self, stage: StageSpan) -> Iterator[tuple[MemoryPlanner, int]]:
        """(planner, microbatches in flight) in the order of preference."""
        for wanted in (STAGE_IN_FLIGHT, STAGE_IN_FLIGHT // 2, 0):
            yield from ((one, one.least_in_flight) for one in self._all() if one.concurrency(stage) >= wanted)

    def _for_whole_model(self) -> Iterator[tuple[MemoryPlanner, int]]:
        """The same for the whole model. Room for a microbatch of others is worth a slower mode only if a peer that
        needs it is there. Validation is given up last."""
        if self._planner.is_needed:
            yield from ((planner, 1) for planner in self._all())
        for level in self._levels():
            yield from ((planner, 1) for planner in level if planner.fills_device())
            yield from ((planner, 0) for planner in level)
        yield from self._streaming(validates=self._planner.validates)
        if self._planner.validates:
            yield from ((replace(planner, validates=False), 0) for planner in self._all())
            yield from self._streaming(validates=False)

    def _streaming(self, *, validates: bool) -> Iterator[tuple[MemoryPlanner, int]]:
        """Only planners that fit. They use recomputation, which needs no further copies and saves more memory."""
        everything = range(len(self._planner.sizes))
        for least in (1, 0) if self._planner.is_needed else (0,):
            for planner in self._all() if self._may_stream else ():
                if planner.memory_mode.recompute:
                    streaming = replace(planner, validates=validates).with_fewest_streamed(least)
                    if streaming.memory_of(everything, least).fits:
                        yield streaming, least

    def _levels(self) -> Iterator[list[MemoryPlanner]]:
        """All planners, grouped by precision and recomputation. Those of one group are about equally fast."""

        def level(planner: MemoryPlanner) -> tuple[bool, int, bool]:
            return planner.memory_mode.uses_bf16, planner.memory_mode.optimizer_bits, planner.memory_mode.recompute

        return (list(group) for _, group in groupby(self._all(), level))

    def _all(self) -> Iterator[MemoryPlanner]:
        for number in count():
            if number == len(self._known):
                mode = next(self._modes, None)
                if mode is None:
                    return
                self._known.append(replace(self._planner, memory_mode=mode))
            yield self._known[number]


@dataclass(frozen=True)
class MemoryPlanner:
    """What fits into the memory that was free when this peer started, in one memory mode."""

    sizes: Sequence[StageSize]
    """Size of each fragment"""
    work: Workload
    run: RunConfig
    main_bytes: int
    gpu_bytes: int
    memory_mode: MemoryMode
    spares: bool = True
    """whether this peer may keep spare copies of fragments that it does not hold"""
    least_in_flight: int = 1
    """microbatches that a stage of its own choice has room for"""
    validates: bool = True
    """with the whole model, room is kept to measure it on held-out text"""
    is_needed: bool = False
    """other peers hold parts of the model, and so need this one to compute their microbatches"""
    device_type: str = "cpu"
    has_flash_attention: bool = False
    block_meter: BlockMeter | None = None
    base: BaseSizes = field(default_factory=BaseSizes)

    def with_mode(self, **changes: Any) -> MemoryPlanner:
        return replace(self, memory_mode=replace(self.memory_mode, **changes))

    def with_fewest_streamed(self, in_flight: int) -> MemoryPlanner:
        """Streams the fewest layers with which the whole model fits into the GPU, or all of them."""

        def fits(layers: int) -> bool:
            plan = self.with_mode(streamed_layers=layers).memory_of(range(len(self.sizes)), in_flight)
            return plan.gpu_bytes <= plan.gpu_limit_bytes

        counts = range(1, self.base.streamable_layers + 1)
        return self.with_mode(streamed_layers=counts[bisect.bisect_left(counts[:-1], True, key=fits)])

    def plan_span(self, part: tuple[int, int], why: str, *, least: int = 1) -> HoldingPlan:
        """Plan the fragments [first, end) of `part`, with as many microbatches in flight as fit, but at least `least`.
        `why` goes into the description."""
        in_flight = max(self.max_in_flight(range(*part)), least)
        plan = self.memory_of(range(*part), in_flight)
        is_whole = part == (0, len(self.sizes))
        which = "the whole model" if is_whole else f"{part[1] - part[0]} of the model's {len(self.sizes)} parts"
        text = f"{which}: {why}; {self.memory_mode.description}"
        if is_whole or not self.spares:
            return HoldingPlan(part, in_flight, plan, text, self)
        with_spares = self.memory_of(range(*part), in_flight, spares=True)
        if with_spares.fits:
            return HoldingPlan(part, in_flight, with_spares, text, self)
        return HoldingPlan(part, in_flight, plan, f"{text}; no memory for spare copies", self, spares_fit=False)

    def max_in_flight(self, held: Collection[int]) -> int:
        """Microbatches that fit into memory at the same time, beside these fragments; 0: not even one."""
        in_flight = MAX_IN_FLIGHT
        while in_flight and not self.memory_of(held, in_flight).fits:
            in_flight //= 2
        return in_flight

    def fills_device(self) -> bool:
        """Whether a forward pass has enough tokens that more would not make training much faster."""
        at_once = self.memory_mode.forward_sequences
        return not (self.work.on_gpu and at_once) or at_once * self.work.sequence_length >= GPU_FORWARD_TOKENS

    def piece_limits(self, held: Collection[int], in_flight: int) -> PieceLimits | None:
        """None if the run cuts no microbatches, if this peer has no memory for the graph of a whole one, or if it
        would compile its blocks again for each length."""
        mode, work = self.memory_mode, self.work
        is_sliced = 0 < mode.forward_sequences < work.microbatch_sequences and not mode.keeps_parts
        if not self.run.averaging.adaptive or is_sliced or mode.block_forward is not plain_forward:
            return None
        # Even a short piece has gradients of its own. They replace its activations, and their sum is one more copy.
        free = sampling_bytes(self.memory_of(held, in_flight, spares=self.spares), on_gpu=work.on_gpu)
        value_bytes = FP32_BYTES + BF16_BYTES * (mode.autocast or mode.uses_bf16)
        copies = free // (value_bytes * sum(self.sizes[index].num_parameters for index in held))
        return PieceLimits(
            count=in_flight and min(MAX_IN_FLIGHT, in_flight + max(0, copies - 1)),
            tokens=in_flight * work.microbatch_sequences * work.sequence_length,
            multiple={"cpu": 1, "mps": METAL_LENGTH_MULTIPLE}.get(self.device_type, GPU_LENGTH_MULTIPLE),
        )

    def concurrency(self, stage: StageSpan) -> int:
        """How many microbatches or pieces a stage can have in flight: `STAGE_IN_FLIGHT`, half of that, 1 or 0."""
        for wanted in (STAGE_IN_FLIGHT, STAGE_IN_FLIGHT // 2, 1):
            whole = own_in_flight(self.run, wanted)
            if not self.memory_of(range(*stage), whole).fits:
                continue
            if whole == wanted or ((pieces := self.piece_limits(range(*stage), whole)) and pieces.count >= wanted):
                return wanted
        return 0

    def for_stage(self, stage: StageSpan) -> MemoryPlanner:
        """This planner, with recomputation if that allows more microbatches in flight."""
        return max(self, self._recomputing, key=lambda planner: planner.concurrency(stage))

    @cached_property
    def stage_speeds(self) -> dict[StageSpan, float]:
        """Every stage that fits, with the peer's estimated speed there as a fraction of its best."""
        speeds = {}
        for stage in self._recomputing.fitting():
            planner = self.for_stage(stage)
            busy_share = (1 + planner.concurrency(stage) / STAGE_IN_FLIGHT) / 2
            speeds[stage] = busy_share * (RECOMPUTE_SPEED if planner.memory_mode.recompute else 1.0)
        return speeds

    @cached_property
    def _recomputing(self) -> MemoryPlanner:
        return self.with_mode(recompute=True)

    def fragments(self) -> FragmentCosts:
        return FragmentCosts(tuple(float(size.num_blocks) for size in self.sizes))

    def longest(self) -> int:
        """The most consecutive fragments that fit."""
        return max((end - first for first, end in self.fitting()), default=0)

    def fitting(self) -> Iterator[tuple[int, int]]:
        """All stages [first, end) that fit with `least_in_flight` microbatches."""
        for first in range(len(self.sizes)):
            for end in range(first + 1, len(self.sizes) + 1):
                if not self.memory_of(range(first, end), self.least_in_flight).fits:
                    break
                yield first, end

    def memory_of(self, held: Collection[int], in_flight: int, *, spares: bool = False) -> MemoryPlan:
        sizes, mode = [self.sizes[index] for index in held], self.memory_mode
        is_whole = len(sizes) == len(self.sizes)
        returns_memory = mode.retention.name == MINIMAL_RETENTION.name  # see participant/first_part.py
        is_sliced = self.device_type == "cpu" and self.work.adapters and not mode.uses_bf16
        work = replace(
            self.work,
            microbatches_in_flight=in_flight,
            uses_bf16=mode.uses_bf16,
            retention=mode.retention,
            optimizer_bits=mode.optimizer_bits,
            recompute=mode.recompute,
            forward_sequences=mode.forward_sequences,
            batch_sequences=self.run.train.batch_sequences if is_whole else 0,
            autocast=mode.autocast,
            keeps_parts=mode.keeps_parts,
            block=self._block,
            validates=self.validates and is_whole,
            keeps_heap=self.device_type == "cpu" and self._block is not None and not returns_memory,
            chunk_targets=mode.chunk_targets,
            uses_fp16=mode.uses_fp16,
            lm_head_slice=SLICE_ROWS if is_sliced else 0,
            spare_values=max(size.num_parameters for size in self.sizes) if spares else 0,
            panel_bytes=self.base.panel_bytes if mode.has_panels and is_whole else 0,
            streamed=self.base.streamed(mode.streamed_layers if is_whole else 0),
        )
        size = sum(sizes[1:], start=sizes[0])
        return plan_memory(size, work, main_limit_bytes=self.main_bytes, gpu_limit_bytes=self.gpu_bytes)

    @cached_property
    def _block(self) -> BlockBytes | None:
        mode, work, blocks = self.memory_mode, self.work, sum(size.num_blocks for size in self.sizes)
        bound = work.block_bytes.kept * blocks * self.run.train.batch_sequences
        if self.block_meter is None or bound < MEASURE_ABOVE_BYTES:
            return None
        return self.block_meter.measure(
            BlockSetting(
                work.sequence_length,
                work.masked,
                mode.uses_bf16,
                mode.autocast,
                self.device_type,
                self.has_flash_attention,
            )
        )


def planner_of(run: RunConfig, *, on_gpu: bool, main_bytes: int, gpu_bytes: int) -> MemoryPlanner:
    """In the default memory mode. Builds only the model's skeleton: names and shapes, no weights."""
    whole = build_skeleton(run)
    text_config, fragments = whole.config.get_text_config(), fragments_of(run, whole)
    hidden = ([tensor.shape for tensor in fragment.tensors if tensor.is_hidden_matrix] for fragment in fragments)
    phase = run.all_phases()[0]
    sampled_tokens = phase.group_size * run.train.sequence_length if phase.spec.samples_answers else 0
    work = Workload(
        hidden_size=text_config.hidden_size,
        num_heads=getattr(text_config, "num_attention_heads", 0),
        sequence_length=run.train.sequence_length,
        microbatch_sequences=microbatch_sequences(run),
        microbatches_per_step=run.train.batch_sequences // microbatch_sequences(run),
        averaging_bits=max_bits(run),
        buffers=outer_step.num_buffers(run),
        is_sync=not run.averaging.method.has_inner_steps,
        on_gpu=on_gpu,
        masked=run.is_mixture,
        mask_keys=0 if _needs_square_masks(run, whole) else MASK_KEYS,
        muon_values=max(map(largest_stack, hidden)) if run.train.optimizer == "muon" else 0,
        loss_tokens=CHUNK_TARGETS if has_chunked_loss(whole) else 0,
        adapters=is_adapted(whole),
        cache_values=sampled_tokens and sampled_tokens * cache_values(whole.config),
    )
    sizes = fragment_sizes(run, whole, fragments)
    base = BaseSizes.of(whole, is_tied=bool(sizes[-1].tied_bytes))
    return MemoryPlanner(
        sizes, work, run, main_bytes, gpu_bytes, MemoryMode(), block_meter=BlockMeter(whole), base=base
    )


def _needs_square_masks(run: RunConfig, skeleton: Any) -> bool:
    has_forks = not run.objective.is_supervised
    window = longest_packed_row(skeleton.config)
    return has_forks or not avoids_square_masks(skeleton) or (window is not None and window < run.train.sequence_length)


def _result_bytes(run: RunConfig, values: int) -> int:
    """Encoded size of round results with this number of values, assuming that a quarter of them has 8 bits."""
    bits = max_bits(run)
    return values * (3 * bits + max(8, bits)) // 32
