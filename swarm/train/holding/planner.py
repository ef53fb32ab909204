"""Which fragments a peer holds at its start: those that its owner chose, or the whole model where it fits, or as many
fragments as fit, at the place where the swarm needs them most (placement/placement.py).

The plan counts all that training and averaging keep in memory. Where a stage is too large, the peer first plans for
fewer microbatches at once, down to one, then for a mode that takes less memory (memory_modes.py), and last for fewer
fragments. A GPU rather gives up those two than its room for four microbatches, but it takes fewer fragments only where
others hold the whole model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count

import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.policy import most_bits
from swarm.config import PeerConfig, RunConfig
from swarm.errors import SwarmError
from swarm.host.device import available_bytes
from swarm.host.memory import MemoryPlan, StageSize, Workload, check_fits, plan_memory
from swarm.host.retention import MINIMAL_RETENTION
from swarm.model.chunked_loss import CHUNK_TARGETS, has_chunked_loss
from swarm.model.fragments import FragmentSpec, block_of_each, fragments_of
from swarm.model.lora import frozen_tensors, is_adapted, is_frozen_matrix_name, largest_matrix
from swarm.model.model_builder import CausalModel
from swarm.model.recompute import BlockForward
from swarm.model.skeleton import build_skeleton
from swarm.network.wire.records import Status
from swarm.placement.placement import choose_stage
from swarm.placement.placement_snapshot import NO_STAGE, FragmentCosts, PlacedPeer
from swarm.train.holding import peer_snapshot
from swarm.train.holding.memory_modes import MemoryMode, memory_modes
from swarm.train.holding.microbatches import GPU_IN_FLIGHT, MAX_IN_FLIGHT, microbatch_sequences
from swarm.train.optim.muon import largest_stack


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
    """for stages that the peer may move to later"""
    spares_fit: bool = True
    """False: there is no memory left for spare copies of other fragments. They never make a stage smaller"""

    def computed_by(self, forward: BlockForward) -> HoldingPlan:
        mode = replace(self.planner.memory_mode, block_forward=forward)
        return replace(self, planner=replace(self.planner, memory_mode=mode))


def plan_holding(
    run: RunConfig, config: PeerConfig, *, device: torch.device, statuses: Mapping[str, Status], peer_id: str
) -> HoldingPlan:
    """Raises ConfigError where the fragments that were asked for do not fit, SwarmError where none does."""
    main_bytes = min(available_bytes(), config.max_memory or available_bytes())
    gpu_bytes = 0
    if device.type == "cuda":
        free = torch.cuda.mem_get_info(device)[0]
        gpu_bytes = min(free, config.max_memory or free)
    base = planner_of(run, on_gpu=device.type == "cuda", main_bytes=main_bytes, gpu_bytes=gpu_bytes)
    base = replace(base, spares=config.spare_disk != 0)
    modes = MemoryModeSelector(base, config, device=device)
    everything = (0, run.fragments)
    if config.fragment_span is not None:
        plan = modes.best(config.fragment_span, "as set with --fragments")
        check_fits(plan.memory_plan)
        return plan
    plan = modes.best(everything, "it fits")
    if plan.memory_plan.fits:
        return plan
    planner = modes.roomiest()
    if not planner.room_bytes():
        raise SwarmError(
            "this model does not fit",
            why="not even one fragment of it:\n" + planner.plan_span((0, 1), "").memory_plan.table(),
            do="use a machine with more memory, allow more (--max-memory), or cut the model into more fragments",
        )
    is_covered = {index for status in statuses.values() for index in status.held()} >= set(range(run.fragments))
    if base.work.on_gpu and is_covered and replace(planner, least_in_flight=GPU_IN_FLIGHT).longest():
        modes = MemoryModeSelector(replace(base, least_in_flight=GPU_IN_FLIGHT), config, device=device)
        planner = modes.roomiest()
    me = PlacedPeer(peer_id, NO_STAGE, NO_STAGE, planner.room_bytes(), peer_snapshot.median_speed(run, statuses))
    first, end = choose_stage(peer_snapshot.snapshot_of_peers(run, statuses, planner.fragments()), me)
    while end - first > 1 and planner.max_in_flight(range(first, end)) < planner.least_in_flight:
        end -= 1
    plan = modes.best((first, end), "as many as fit, where the swarm needs them most")
    check_fits(plan.memory_plan)
    return plan


class MemoryModeSelector:
    """Tries the memory modes that this machine can use, from the best to the one that takes the least memory."""

    def __init__(
        self, planner: MemoryPlanner, config: PeerConfig, *, device: torch.device,
        problem: Callable[..., str] | None = None, fast_bf16: bool | None = None,
    ) -> None:
        """`planner`: its own memory mode does not matter. `problem`, `fast_bf16`: as in `memory_modes`."""
        run, self._planner = planner.run, planner
        largest = max(size.num_parameters for size in planner.sizes)
        bits = most_bits(run)
        round_bytes = largest * (3 * bits + max(8, bits)) // 32  # a quarter is 8-bit
        self._modes = memory_modes(run, config, device, round_bytes=round_bytes, problem=problem, fast_bf16=fast_bf16)
        self._known: list[MemoryPlanner] = []

    def best(self, part: tuple[int, int], why: str) -> HoldingPlan:
        """The plan for these fragments in the first mode in which they fit, or in the last one where they fit in none.

        For the whole model, modes in which the peer can also compute microbatches of others come first."""
        is_whole = part == (0, len(self._planner.sizes))
        wanted = (GPU_IN_FLIGHT, GPU_IN_FLIGHT // 2, 1) if self._planner.work.on_gpu else (1,)
        of_stage = [max(least, self._planner.least_in_flight) for least in wanted]
        for least in (1, 0) if is_whole else of_stage:
            for planner in self._all():
                plan = planner.plan_span(part, why, least=least)
                if plan.memory_plan.fits:
                    return plan
        return plan

    def roomiest(self) -> MemoryPlanner:
        """In the mode in which most fragments fit, or the one that takes the least memory where not even one does. For
        a small model that is not the mode with the fewest bits, because 8-bit moments need a library of 70 MB."""
        least = [planner for planner in self._all() if planner.memory_mode.retention.name == MINIMAL_RETENTION.name]
        best = max(least, key=MemoryPlanner.longest)
        return best if best.longest() else least[-1]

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
    """of each fragment"""
    work: Workload
    run: RunConfig
    main_bytes: int
    gpu_bytes: int
    memory_mode: MemoryMode
    spares: bool = True
    """may this peer keep copies of fragments that it does not hold?"""
    least_in_flight: int = 1
    """microbatches that a stage of its own choice has room for"""

    def plan_span(self, part: tuple[int, int], why: str, *, least: int = 1) -> HoldingPlan:
        """For the fragments [first, end) of `part`, with as many microbatches at once as fit, but at least `least`.
        `why` goes into the description."""
        in_flight = max(self.max_in_flight(range(*part)), least)
        plan = self._plan(range(*part), in_flight)
        is_whole = part == (0, len(self.sizes))
        which = "the whole model" if is_whole else f"{part[1] - part[0]} of the model's {len(self.sizes)} parts"
        text = f"{which}: {why}; {self.memory_mode.description}"
        if is_whole or not self.spares:
            return HoldingPlan(part, in_flight, plan, text, self)
        with_spares = self._plan(range(*part), in_flight, spares=True)
        if with_spares.fits:
            return HoldingPlan(part, in_flight, with_spares, text, self)
        return HoldingPlan(part, in_flight, plan, f"{text}; no memory for spare copies", self, spares_fit=False)

    def max_in_flight(self, held: Collection[int]) -> int:
        """Microbatches that fit into memory at the same time, beside these fragments; 0: not even one."""
        in_flight = MAX_IN_FLIGHT
        while in_flight and not self._plan(held, in_flight).fits:
            in_flight //= 2
        return in_flight

    def fragments(self) -> FragmentCosts:
        """Bytes and computing time of each fragment, for placement."""
        return FragmentCosts(
            tuple(self.bytes_of(index) for index in range(len(self.sizes))),
            tuple(float(size.num_blocks) for size in self.sizes),
        )

    def room_bytes(self) -> int:
        """Memory that placement may fill with the sizes of `fragments()`: what the longest stage that fits takes. 0:
        not even one fragment fits."""
        limit = self.gpu_bytes if self.work.on_gpu else self.main_bytes
        largest = self.longest()
        return min(limit, sum(sorted(self.fragments().sizes_bytes)[-largest:])) if largest else 0

    def longest(self) -> int:
        """The most consecutive fragments that fit."""
        return max((end - first for first, end in self.fitting()), default=0)

    def fitting(self) -> Iterator[tuple[int, int]]:
        """All stages [first, end) that fit with `least_in_flight` microbatches."""
        for first in range(len(self.sizes)):
            for end in range(first + 1, len(self.sizes) + 1):
                if not self._plan(range(first, end), self.least_in_flight).fits:
                    break
                yield first, end

    def bytes_of(self, index: int) -> int:
        """Memory that one more fragment takes, with one microbatch at a time; on the GPU where there is one."""
        rows = self._plan([index], 1).rows
        return sum(row.num_bytes for row in rows if row.on_gpu == self.work.on_gpu and not row.shared)

    def _plan(self, held: Collection[int], in_flight: int, *, spares: bool = False) -> MemoryPlan:
        sizes, mode = [self.sizes[index] for index in held], self.memory_mode
        is_whole = len(sizes) == len(self.sizes)
        work = replace(
            self.work, microbatches_in_flight=in_flight, uses_bf16=mode.uses_bf16, retention=mode.retention,
            optimizer_bits=mode.optimizer_bits, recompute=mode.recompute, forward_sequences=mode.forward_sequences,
            batch_sequences=self.run.train.batch_sequences if is_whole else 0, autocast=mode.autocast,
            keeps_parts=mode.keeps_parts,
            spare_values=max(size.num_parameters for size in self.sizes) if spares else 0,
        )
        size = sum(sizes[1:], start=sizes[0])
        return plan_memory(size, work, main_limit_bytes=self.main_bytes, gpu_limit_bytes=self.gpu_bytes)


def planner_of(run: RunConfig, *, on_gpu: bool, main_bytes: int, gpu_bytes: int) -> MemoryPlanner:
    """In the best memory mode. Builds only the model's skeleton: names and shapes, no weights."""
    whole = build_skeleton(run)
    text_config, fragments = whole.config.get_text_config(), fragments_of(run, whole)
    hidden = ([tensor.shape for tensor in fragment.tensors if tensor.is_hidden_matrix] for fragment in fragments)
    work = Workload(
        hidden_size=text_config.hidden_size, num_heads=text_config.num_attention_heads,
        sequence_length=run.train.sequence_length, microbatch_sequences=microbatch_sequences(run),
        microbatches_per_step=run.train.batch_sequences // microbatch_sequences(run), averaging_bits=most_bits(run),
        buffers=outer_step.num_buffers(run), is_sync=run.averaging.mode == "sync", on_gpu=on_gpu, masked=run.is_mixture,
        muon_values=max(map(largest_stack, hidden)) if run.train.optimizer == "muon" else 0,
        loss_tokens=CHUNK_TARGETS if has_chunked_loss(whole) else 0,
    )
    return MemoryPlanner(_sizes(whole, fragments), work, run, main_bytes, gpu_bytes, MemoryMode())


def _sizes(whole: CausalModel, fragments: Sequence[FragmentSpec]) -> list[StageSize]:
    block_of = block_of_each(whole)
    kept = [(block_of[name], name, tensor) for name, tensor in frozen_tensors(whole)] if is_adapted(whole) else []
    found = []
    for fragment in fragments:
        first, end = fragment.blocks
        own = [(name, tensor) for block, name, tensor in kept if first <= block < end]
        matrices = [tensor for name, tensor in own if is_frozen_matrix_name(name)]
        found.append(StageSize(
            sum(math.prod(tensor.shape) for tensor in fragment.tensors), end - first,
            whole.config.get_text_config().vocab_size if fragment is fragments[-1] else 0,
            base_bytes=sum(tensor.numel() * tensor.element_size() for tensor in matrices),
            base_values=sum(tensor.numel() for name, tensor in own if not is_frozen_matrix_name(name)),
            largest_matrix=largest_matrix(whole),
        ))
    return found
