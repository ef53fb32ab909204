"""Counts all that training and averaging keep in memory, for a part of the model in one memory mode."""

import bisect
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from itertools import accumulate
from typing import Any

from swarm.averaging.state import outer_step
from swarm.averaging.state.policy import max_bits
from swarm.config import RunConfig
from swarm.errors import SwarmError
from swarm.host.hardware.averaging_memory import SMALL_VALUES
from swarm.host.hardware.memory import MemoryPlan, old_weight_values, plan_memory, sampling_bytes
from swarm.host.hardware.workload import BF16_BYTES, FP32_BYTES, BlockBytes, StageSize, StreamedBytes, Workload
from swarm.model.chunked_loss import CHUNK_TARGETS, has_chunked_loss
from swarm.model.compute.compact_rows import GPU_LENGTH_MULTIPLE, METAL_LENGTH_MULTIPLE, avoids_square_masks
from swarm.model.compute.packed_mask import MASK_KEYS
from swarm.model.compute.sliced_head import SLICE_ROWS
from swarm.model.fragments import fragments_of
from swarm.model.lora import is_adapted
from swarm.model.objectives.sampling import cache_values
from swarm.model.objectives.training_loss import loss_of
from swarm.model.skeleton import build_skeleton
from swarm.model.structure import longest_packed_row
from swarm.network.transport.body_budget import body_limit
from swarm.network.wire.records import PieceLimits
from swarm.pipeline.graph_store import GraphBudget
from swarm.pipeline.microbatch_codec import values_bytes
from swarm.pipeline.placement.placement_snapshot import FragmentCosts, StageSpan
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.memory.base_placement import BaseSizes
from swarm.train.memory.block_memory import BlockMeter, BlockSetting
from swarm.train.memory.fragment_sizes import fragment_products, fragment_sizes, optimizer_bytes
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.memory.microbatches import (
    GPU_FORWARD_TOKENS,
    LINE_IN_FLIGHT,
    MAX_IN_FLIGHT,
    STAGE_IN_FLIGHT,
    microbatch_sequences,
    own_in_flight,
    sends_steps,
    steps_ahead,
)
from swarm.train.optim.matrix_optimizer import matrix_optimizer
from swarm.units import format_layers

MEASURE_ABOVE_BYTES = 100_000_000
"""If the upper bound of a step's activations is smaller, measuring them would change nothing"""
RECOMPUTE_SPEED = 0.7
"""The relative speed with recomputation, which adds a pass to the two or three of a step"""


class DoesNotFit(SwarmError):
    """This machine cannot train any part of the run."""


@dataclass(frozen=True)
class HoldingPlan:
    fragment_span: tuple[int, int]
    """The fragments [first, end)"""
    max_in_flight: int
    """The number of microbatches, its own and those of others, that the peer can keep whole at once"""
    memory_plan: MemoryPlan
    description: str
    """Says which fragments the peer holds, and why"""
    planner: MemoryPlanner
    """Plans the stages that the peer may move to later"""
    spares_fit: bool = True
    """False: there is no memory left for spare copies of other fragments. They never make a stage smaller"""
    overflow: int = 0
    """Further microbatches in flight, of which the peer keeps only the inputs"""
    precision: PrecisionCheck | None = None
    """Set once the peer has the run's weights"""

    @property
    def slots(self) -> int:
        return self.max_in_flight + self.overflow

    @property
    def steps_ahead(self) -> int:
        """By how many steps an origin runs ahead, as far as that depends on this stage."""
        limits = self.planner.piece_limits(range(*self.fragment_span), self.max_in_flight, self.overflow)
        return steps_ahead(self.planner.run) if limits is not None and limits.overlaps else 0

    @property
    def longest_row(self) -> int:
        """Tokens of the longest row that memory is planned for."""
        return self.planner.work.sequence_length

    @property
    def is_whole(self) -> bool:
        return self.fragment_span == (0, len(self.planner.sizes))

    @property
    def needed(self) -> MemoryPlan:
        """The part of `memory_plan` that the peer's own training takes. The rest is used only on demand, by further
        microbatches."""
        return self._own_training(self.planner.work)

    @property
    def needed_alone(self) -> MemoryPlan:
        """The part of `needed` that the peer takes while no other peer trains."""
        planner = self.planner
        has_large_rounds = min(size.num_parameters for size in planner.sizes) > SMALL_VALUES
        waits_for_rounds = self.is_whole and planner.device_type == "cpu" and not planner.work.is_sync
        return self._own_training(replace(planner.work, is_alone=has_large_rounds and waits_for_rounds))

    def _own_training(self, work: Workload) -> MemoryPlan:
        mode = self.planner.memory_mode
        run = self.planner.run
        kept = mode.retention
        sizes = self.planner.sizes[slice(*self.fragment_span)]
        values = math.ceil(run.train.total_tokens / run.averaging.tokens_per_round) * sum(
            size.num_parameters for size in sizes
        )
        kept = replace(  # a short run does not fill its history
            kept,
            results_bytes=min(kept.results_bytes, encoded_result_bytes(run, values)),
            own_contribution_values=min(kept.own_contribution_values, values // len(sizes)),
        )
        planner = replace(self.planner, work=work, memory_mode=replace(mode, retention=kept))
        return planner.memory_of(range(*self.fragment_span), 0 if self.is_whole else 1)

    @property
    def has_room_for_float16(self) -> bool:
        """Whether its own steps would also fit with hidden states in fp32 and products in float16."""
        planner = self.planner.with_mode(uses_bf16=False, autocast=True, uses_fp16=True)
        return self.planner.work.on_gpu and replace(self, planner=planner).needed.free_bytes(on_gpu=True) >= 0

    @property
    def prompts_at_once(self) -> int:
        """Prompts whose answers can be sampled together, in a run that learns from rewards."""
        work = replace(self.planner.work, uses_bf16=self.planner.memory_mode.uses_bf16)
        return max(1, sampling_bytes(self.needed, on_gpu=work.on_gpu) // max(1, work.cache_bytes))

    @property
    def memory_summary(self) -> str:
        alone, with_friends = self.needed_alone.summary, self.needed.summary
        return f"needs {alone}" if alone == with_friends else f"needs {alone} alone, {with_friends} with friends"

    @property
    def optional_memory(self) -> str:
        """Says what the peer may take beyond its needs. It is empty if that is nothing."""
        if self.memory_plan.summary == self.needed.summary:
            return ""
        use = "while it serves newcomers, or peers that hold only a part of the model"
        return f"optional: up to {self.memory_plan.summary} in all, {use}. --max-memory limits that"

    @property
    def memory_table(self) -> str:
        """The items of the plan. A peer with the whole model seldom computes for others, so that gets only a line."""
        if not (self.is_whole and self.memory_plan.fits):
            return self.memory_plan.table()
        return f"{self.needed_alone.table()}\n{self.optional_memory}".rstrip()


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
    with_optimizer: Callable[[int], Sequence[StageSize]]
    """`sizes` with the state of an optimizer that has this many bits"""
    spares: bool = True
    """Whether this peer may keep spare copies of fragments that it does not hold"""
    least_in_flight: int = 1
    """The number of microbatches that a stage of its own choice has room for"""
    validates: bool = True
    """Whether a peer with the whole model keeps room to measure it on held-out text"""
    is_needed: bool = False
    """Whether other peers hold parts of the model, and so need this one to compute their microbatches"""
    device_type: str = "cpu"
    has_flash_attention: bool = False
    block_meter: BlockMeter | None = None
    fragment_work: tuple[float, ...] = ()
    """The arithmetic of each fragment, relative to the average one"""
    forward_flop: float = 0.0
    """The operations of a forward pass of the whole model, for one token"""
    base: BaseSizes = field(default_factory=BaseSizes)
    max_fragments: float = math.inf
    """The user's limit on the length of a stage"""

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
        overflow = self.overflow(range(*part), in_flight)
        plan = self.memory_of(range(*part), in_flight, overflow=overflow)
        is_whole = part == (0, len(self.sizes))
        cuts = list(accumulate((size.num_blocks for size in self.sizes), initial=0))
        layers = format_layers(range(cuts[part[0]], cuts[part[1]]))
        which = "the whole model" if is_whole else f"{layers} of {cuts[-1]}"
        mode = self.memory_mode
        if mode.streamed_layers and not is_whole:
            mode = replace(mode, streamed_layers=cuts[part[1]] - cuts[part[0]])
        text = f"{which}: {why}; {mode.description}"
        holding = HoldingPlan(part, in_flight, plan, text, self, overflow=overflow)
        if is_whole or not self.spares:
            return holding
        with_spares = self.memory_of(range(*part), in_flight, overflow=overflow, spares=True)
        if with_spares.fits:
            return replace(holding, memory_plan=with_spares)
        return replace(holding, description=f"{text}; no memory for spare copies", spares_fit=False)

    def max_in_flight(self, held: Collection[int]) -> int:
        """Whole microbatches that fit into memory at the same time, beside these fragments; 0: not even one."""
        reserved = self._reserved_slots(held)
        whole = MAX_IN_FLIGHT
        while whole and not self.memory_of(held, whole, overflow=max(0, reserved - whole)).fits:
            whole //= 2
        return whole

    def overflow(self, held: Collection[int], whole: int) -> int:
        """Microbatches whose inputs fit beside `whole` complete ones. Only the reserved ones displace spare copies."""
        if not whole or len(held) == len(self.sizes) or self.run.averaging.method.is_exact:
            return 0
        if sends_steps(self.run) and self._concurrency(held) == STAGE_IN_FLIGHT:
            return 0
        most = min(self._max_slots, STAGE_IN_FLIGHT if sends_steps(self.run) else MAX_IN_FLIGHT)
        reserved = max(0, self._reserved_slots(held) - whole)
        spares = self.spares and self.memory_of(held, whole, overflow=reserved, spares=True).fits
        counts = range(most - whole, 0, -1)
        return next((one for one in counts if self.memory_of(held, whole, overflow=one, spares=spares).fits), 0)

    def fills_line(self, held: Collection[int], whole: int = 1) -> bool:
        """Whether a stage has memory for as many microbatches as a slow line needs, of which it keeps `whole`."""
        if sends_steps(self.run) or len(held) == len(self.sizes):
            return False
        return self.memory_of(held, whole, overflow=max(0, min(LINE_IN_FLIGHT, self._max_slots) - whole)).fits

    def _reserved_slots(self, held: Collection[int]) -> int:
        return min(LINE_IN_FLIGHT, self._max_slots) if self.fills_line(held) else 0

    @property
    def _max_slots(self) -> int:
        """Microbatches leave half of the network's memory for requests to rounds."""
        return body_limit(self.main_bytes) // 2 // max(1, self.work.message_bytes)

    def graph_budget(self, held: Collection[int], whole: int) -> GraphBudget:
        work = replace(self.work, microbatches_in_flight=whole)
        sizes = [self.sizes[index] for index in held]
        return GraphBudget(
            count=self._whole_pieces(held, whole, self.overflow(held, whole)) if sends_steps(self.run) else whole,
            tokens=whole * work.microbatch_sequences * work.sequence_length,
            old_values=old_weight_values(sum(sizes[1:], start=sizes[0]), work),
        )

    def fills_device(self) -> bool:
        """Whether a forward pass has enough tokens that more would not make training much faster."""
        at_once = self.memory_mode.forward_sequences
        return not (self.work.on_gpu and at_once) or at_once * self.work.sequence_length >= GPU_FORWARD_TOKENS

    def piece_limits(self, held: Collection[int], in_flight: int, overflow: int = 0) -> PieceLimits | None:
        """The limits on the pieces that this stage takes. None if the run cuts no microbatches, if this peer has no
        memory for the graph of a whole one, or if it would compile its blocks again for each length."""
        mode = self.memory_mode
        work = self.work
        is_sliced = 0 < mode.forward_sequences < work.microbatch_sequences and not mode.keeps_parts
        if not self.run.averaging.pace.needs_fresh_gradients or is_sliced or mode.always_compiles:
            return None
        return PieceLimits(
            count=MAX_IN_FLIGHT if overflow else self._whole_pieces(held, in_flight, 0),
            tokens=(in_flight + overflow) * work.microbatch_sequences * work.sequence_length,
            multiple={"cpu": 1, "mps": METAL_LENGTH_MULTIPLE}.get(self.device_type, GPU_LENGTH_MULTIPLE),
            # Only then are the sum of the gradients and a copy of the old weights planned beside the graphs.
            overlaps=in_flight + overflow > 1 and not mode.offloads_layers,
        )

    def _whole_pieces(self, held: Collection[int], in_flight: int, overflow: int) -> int:
        """Even a short piece has gradients of its own. They replace its activations, and their sum is one more copy."""
        plan = self.memory_of(held, in_flight, overflow=overflow, spares=self.spares)
        on_gpu = self.work.on_gpu
        # with overflow, further pieces use the memory of these activations
        free = plan.free_bytes(on_gpu=on_gpu) if overflow else sampling_bytes(plan, on_gpu=on_gpu)
        value_bytes = FP32_BYTES + BF16_BYTES * (self.memory_mode.autocast or self.memory_mode.uses_bf16)
        copies = free // (value_bytes * sum(self.sizes[index].num_parameters for index in held))
        return in_flight and min(MAX_IN_FLIGHT, in_flight + max(0, copies - 1))

    def concurrency(self, stage: StageSpan) -> int:
        """How many whole microbatches or pieces a stage can have in flight: `STAGE_IN_FLIGHT`, half of that, 1 or 0."""
        return self._concurrency(range(*stage))

    def _concurrency(self, held: Collection[int]) -> int:
        for wanted in (STAGE_IN_FLIGHT, STAGE_IN_FLIGHT // 2, 1):
            whole = own_in_flight(self.run, wanted)
            if not self.memory_of(held, whole).fits:
                continue
            if whole == wanted or ((pieces := self.piece_limits(held, whole)) and pieces.count >= wanted):
                return wanted
        return 0

    def stays_busy(self, stage: StageSpan) -> bool:
        return self.fills_line(range(*stage)) or self.concurrency(stage) == STAGE_IN_FLIGHT

    def for_stage(self, stage: StageSpan) -> MemoryPlanner:
        """This planner, with recomputation if that is needed for more microbatches in flight."""
        for planner in (self, self._recomputing):
            if planner.fills_line(range(*stage)):
                return planner
        return max(self, self._recomputing, key=lambda planner: planner.concurrency(stage))

    @cached_property
    def stage_speeds(self) -> dict[StageSpan, float]:
        """Every stage that fits, with the peer's estimated speed there as a fraction of its best."""
        speeds = {}
        for stage in self._recomputing.fitting():
            planner = self.for_stage(stage)
            busy_share = (1 + planner.concurrency(stage) / STAGE_IN_FLIGHT) / 2
            if planner.fills_line(range(*stage)):  # it repeats forward passes instead of waiting
                busy_share = max(busy_share, RECOMPUTE_SPEED)
            speeds[stage] = busy_share * (RECOMPUTE_SPEED if planner.memory_mode.recompute else 1.0)
        return speeds

    @cached_property
    def _recomputing(self) -> MemoryPlanner:
        return self if self.memory_mode.offloads_layers else self.with_mode(recompute=True)

    def fragments(self) -> FragmentCosts:
        return FragmentCosts(self.fragment_work)

    def longest(self) -> int:
        """The most consecutive fragments that fit."""
        return max((end - first for first, end in self.fitting()), default=0)

    def fitting(self) -> Iterator[tuple[int, int]]:
        """All stages [first, end) that fit with `least_in_flight` microbatches."""
        for first in range(len(self.sizes)):
            for end in range(first + 1, len(self.sizes) + 1):
                if end - first > self.max_fragments or not self.memory_of(range(first, end), self.least_in_flight).fits:
                    break
                yield first, end

    def memory_of(
        self, held: Collection[int], in_flight: int, *, overflow: int = 0, spares: bool = False
    ) -> MemoryPlan:
        size, work = self.workload_of(held, in_flight, overflow=overflow, spares=spares)
        return plan_memory(size, work, main_limit_bytes=self.main_bytes, gpu_limit_bytes=self.gpu_bytes)

    def workload_of(
        self, held: Collection[int], in_flight: int, *, overflow: int = 0, spares: bool = False
    ) -> tuple[StageSize, Workload]:
        mode = self.memory_mode
        sizes = [self.with_optimizer(mode.optimizer_bits)[index] for index in sorted(held)]
        is_whole = len(sizes) == len(self.sizes)
        is_sliced = self.device_type == "cpu" and self.work.adapters and not mode.uses_bf16
        work = replace(
            self.work,
            microbatches_in_flight=in_flight,
            overflow=overflow,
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
            validates_concurrently=mode.validates_concurrently,
            keeps_heap=self.device_type == "cpu" and self._block is not None and not mode.returns_memory,
            chunk_targets=mode.chunk_targets,
            uses_fp16=mode.uses_fp16,
            lm_head_slice=SLICE_ROWS if is_sliced else 0,
            spare_values=max(size.num_parameters for size in self.sizes) if spares else 0,
            panel_bytes=self.base.panel_bytes if mode.has_panels and is_whole else 0,
            streamed=self._streamed(held),
            offloads_layers=mode.offloads_layers,
            widens_weights=mode.widens_weights,
            offloads_inputs=mode.offloads_inputs,
            step_sequences=mode.step_sequences or self.run.train.batch_sequences,
            copies_fragments=self.device_type != "cpu",
        )
        return sum(sizes[1:], start=sizes[0]), work

    def _streamed(self, held: Collection[int]) -> StreamedBytes:
        layers = self.memory_mode.streamed_layers
        if not layers or len(held) == len(self.sizes):
            return self.base.streamed(layers)
        cuts = list(accumulate((size.num_blocks for size in self.sizes), initial=0))
        return self.base.streamed_stage(layer for index in held for layer in range(cuts[index], cuts[index + 1]))

    @cached_property
    def _block(self) -> BlockBytes | None:
        mode = self.memory_mode
        work = self.work
        blocks = sum(size.num_blocks for size in self.sizes)
        bound = work.block_bytes.kept * blocks * self.run.train.batch_sequences
        if self.block_meter is None or (bound < MEASURE_ABOVE_BYTES and not self.block_meter.pads_to_chunks):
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
    """Create the planner of a run, in the default memory mode. Builds only the model's skeleton: names and shapes, no
    weights."""
    whole = build_skeleton(run)
    text_config = whole.config.get_text_config()
    fragments = fragments_of(run, whole)
    hidden = ([tensor.shape for tensor in fragment.tensors if tensor.is_hidden_matrix] for fragment in fragments)
    phase = run.all_phases()[0]
    sampled_tokens = phase.group_size * run.train.sequence_length if phase.spec.samples_answers else 0
    rows = microbatch_sequences(run) * (1 + loss_of(run).has_reference)
    optimizer = matrix_optimizer(run.train)
    work = Workload(
        hidden_size=text_config.hidden_size,
        num_heads=getattr(text_config, "num_attention_heads", 0),
        sequence_length=run.train.sequence_length,
        microbatch_sequences=microbatch_sequences(run),
        microbatches_per_step=run.train.batch_sequences // microbatch_sequences(run),
        message_bytes=values_bytes((rows, run.train.sequence_length, text_config.hidden_size), max(run.wire_bits)),
        averaging_bits=max_bits(run),
        buffers=outer_step.num_buffers(run),
        is_sync=not run.averaging.method.has_inner_steps,
        has_stages=run.fragments > 1,
        on_gpu=on_gpu,
        masked=run.is_mixture,
        mask_keys=0 if _needs_square_masks(run, whole) else MASK_KEYS,
        muon_values=max(map(optimizer.working_values, hidden)) if optimizer else 0,
        torch_optimizer=run.train.optimizer_spec.name if run.train.optimizer_spec.torch_class else "",
        loss_tokens=CHUNK_TARGETS if has_chunked_loss(whole) else 0,
        adapters=is_adapted(whole),
        cache_values=sampled_tokens and sampled_tokens * cache_values(whole.config),
    )
    sizes = fragment_sizes(run, whole, fragments)
    base = BaseSizes.of(whole, is_tied=bool(sizes[-1].tied_bytes))
    products = fragment_products(run, whole, fragments)

    @cache
    def with_optimizer(bits: int) -> list[StageSize]:
        state_bytes = optimizer_bytes(run, fragments, bits)
        return [replace(size, optimizer_bytes=state) for size, state in zip(sizes, state_bytes, strict=True)]

    return MemoryPlanner(
        sizes,
        work,
        run,
        main_bytes,
        gpu_bytes,
        MemoryMode(),
        with_optimizer,
        block_meter=BlockMeter(whole),
        fragment_work=tuple(one * len(products) / sum(products) for one in products),
        forward_flop=2 * sum(products),
        base=base,
    )


def _needs_square_masks(run: RunConfig, skeleton: Any) -> bool:
    has_forks = not run.objective.is_supervised
    window = longest_packed_row(skeleton)
    return has_forks or not avoids_square_masks(skeleton) or (window is not None and window < run.train.sequence_length)


def encoded_result_bytes(run: RunConfig, values: int) -> int:
    """Encoded size of round results with this number of values, assuming that a quarter of them has 8 bits."""
    bits = max_bits(run)
    return values * (3 * bits + max(8, bits)) // 32
