"""Chooses the memory mode (memory_modes.py) for a given part of the model.

A peer with the whole model plans its own training and validation first, and gives what is left to the microbatches of
other peers. If the device cannot hold the layers, they are *offloaded* to main memory: trained ones are copied to the
device to compute, and a frozen base is streamed. A stage takes a mode with less memory before it gives up its room for
microbatches in flight, without which stages would wait for each other.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain, count

import torch

from swarm.config import PeerConfig
from swarm.host.hardware.retention import MINOR_GAIN_BYTES, additions
from swarm.model.base.cpu_panels import has_panel_kernel
from swarm.model.compute.flash_attention import has_flash_attention
from swarm.pipeline.placement.placement_snapshot import StageSpan
from swarm.train.memory.memory_modes import fit_to_rounds, memory_levels, precision_problem
from swarm.train.memory.memory_planner import HoldingPlan, MemoryPlanner, encoded_result_bytes
from swarm.train.memory.microbatches import (
    STAGE_IN_FLIGHT,
    THREAD_TOKENS,
    forward_sizes,
    microbatch_sequences,
    own_in_flight,
    sends_steps,
)
from swarm.train.memory.offload_modes import offload_modes

THREAD_WIDTH = 384
"""With this hidden size for each thread, new pages add about 6 % to the blocks of GPT-2"""


class MemoryModeSelector:
    """Tries the memory modes that this machine can use, from the fastest to the one that takes least memory.

    `planner`: its own memory mode does not matter. `problem`, `fast_bf16`: as in `memory_levels`."""

    def __init__(
        self,
        planner: MemoryPlanner,
        config: PeerConfig,
        *,
        device: torch.device,
        problem: Callable[..., str] | None = None,
        fast_bf16: bool | None = None,
    ) -> None:
        run = planner.run
        has_flash = has_flash_attention(device) if fast_bf16 is None else fast_bf16
        self._planner = replace(planner, device_type=device.type, has_flash_attention=has_flash)
        largest = max(size.num_parameters for size in planner.sizes)
        round_bytes = encoded_result_bytes(run, largest)
        self._round_bytes = round_bytes
        self._modes = memory_levels(run, config, device, round_bytes=round_bytes, problem=problem, fast_bf16=fast_bf16)
        self._offload_modes = partial(
            offload_modes,
            run=run,
            config=config,
            device=device,
            width=planner.work.hidden_size,
            round_bytes=round_bytes,
            problem=problem or precision_problem,
        )
        self._known_levels: list[list[MemoryPlanner]] = []
        # the compiler can trace neither streaming nor panels, and Apple's GPU has no memory of its own to save
        self._may_stream = device.type in ("cuda", "xpu") and bool(planner.base.blocks) and not config.compile
        self._may_add_panels = device.type == "cpu" and bool(planner.base.panel_bytes) and not config.compile

    def best(self, part: tuple[int, int], why: str) -> HoldingPlan:
        """The plan for these fragments in the first mode in which they fit, or in the last one if they fit in none."""
        is_whole = part == (0, len(self._planner.sizes))
        for_stage = ((planner, planner.least_in_flight) for planner in self._for_stage(part))
        for planner, least in self._for_whole_model() if is_whole else for_stage:
            if planner.memory_of(range(*part), least).fits:
                planner = self._with_free_memory(planner, part, least)
                if is_whole and planner.device_type == "cpu":
                    planner = _with_smaller_heap(_with_smaller_passes(planner))
                break
        if is_whole and self._may_add_panels and not planner.memory_mode.uses_bf16 and has_panel_kernel():
            faster = planner.with_mode(has_panels=True)
            planner = faster if faster.memory_of(range(*part), least).fits else planner
        return planner.plan_span(part, why, least=least)

    def _with_free_memory(self, planner: MemoryPlanner, part: StageSpan, least: int) -> MemoryPlanner:
        """Spend the memory that is left on rounds and on validation, as far as that costs a stage no microbatch."""
        held = range(*part)
        values = [planner.sizes[index].num_parameters for index in held]
        room = _room_for_microbatches(planner, part, least)
        keep = planner.memory_mode.retention
        minor_bytes = 0
        for changes, is_minor in additions(keep, largest_share=max(values) / sum(values), num_fragments=len(held)):
            keep = replace(planner.memory_mode.retention, **changes)
            richer = planner.with_mode(retention=fit_to_rounds(keep, planner.run, round_bytes=self._round_bytes))
            cost = richer.memory_of(held, least).main_bytes - planner.memory_of(held, least).main_bytes
            if is_minor and minor_bytes + cost > MINOR_GAIN_BYTES:
                continue
            if _room_for_microbatches(richer, part, least) == room:
                planner = richer
                minor_bytes += cost if is_minor else 0
        if keep.in_files and planner.validates and len(held) == len(planner.sizes) and not planner.work.adapters:
            concurrent = planner.with_mode(validates_concurrently=True)
            if concurrent.memory_of(held, least).fits:
                return concurrent
        return planner

    def most_compact(self) -> MemoryPlanner:
        """The planner of the mode in which most fragments fit, or the one that takes the least memory if not even one
        does. For a small model that is not the mode with the fewest bits, because 8-bit moments need a library of 70
        MB."""
        least = [replace(level[-1], validates=False) for level in self._levels()]
        best = max(least, key=MemoryPlanner.longest)
        return best if best.longest() else least[-1]

    def compact_planners(self) -> list[MemoryPlanner]:
        """The `most_compact` planner, followed by a planner that offloads its layers if further stages fit with
        that."""
        resident = self.most_compact()
        offloading = [replace(planner, validates=False) for planner in self._offloading_stages()[-1:]]
        return [resident, *(planner for planner in offloading if set(planner.fitting()) - set(resident.fitting()))]

    def _offloading_stages(self) -> list[MemoryPlanner]:
        if not self._may_stream:
            return self._offloading_planners
        layers = len(self._planner.base.blocks)
        return [planner.with_mode(streamed_layers=layers) for planner in self._all() if planner.memory_mode.recompute]

    @cached_property
    def _offloading_planners(self) -> list[MemoryPlanner]:
        fastest = next(self._all()).memory_mode
        return [replace(self._planner, memory_mode=mode) for mode in self._offload_modes(fastest)]

    def _for_stage(self, stage: StageSpan) -> Iterator[MemoryPlanner]:
        """The planners in the order of preference."""
        held = range(*stage)
        fitting = []
        for level in self._levels():
            level = [one for one in level if one.memory_of(held, 1).fits]
            fitting += level
            if sends_steps(self._planner.run):
                yield from (one for one in level if one.concurrency(stage) == STAGE_IN_FLIGHT)
            for whole in (STAGE_IN_FLIGHT, 1):
                yield from (one for one in level if one.fills_line(held, whole))
        for wanted in (STAGE_IN_FLIGHT, STAGE_IN_FLIGHT // 2, 0):
            yield from (one for one in fitting if one.concurrency(stage) >= wanted)
        offloading = self._offloading_stages()
        in_flight = own_in_flight(self._planner.run, STAGE_IN_FLIGHT)
        yield from (one for one in offloading if one.memory_of(held, in_flight).fits)
        yield from offloading or self._known_levels[-1][-1:]

    def _for_whole_model(self) -> Iterator[tuple[MemoryPlanner, int]]:
        """The same, each with its microbatches in flight. Room for one is worth a slower mode only if a peer that
        needs it is there. Validation is given up last."""
        if self._planner.is_needed:
            yield from ((planner, 1) for planner in self._all())
        for level in self._levels():
            for in_files in (False, True):  # rounds take several times as long in files
                group = [planner for planner in level if planner.memory_mode.retention.in_files == in_files]
                yield from ((planner, 1) for planner in group if planner.fills_device())
                yield from ((planner, 0) for planner in group)
        yield from self._offloading(validates=self._planner.validates)
        if self._planner.validates:
            yield from ((replace(planner, validates=False), 0) for planner in self._all())
            yield from self._offloading(validates=False)

    def _offloading(self, *, validates: bool) -> Iterator[tuple[MemoryPlanner, int]]:
        """A base is streamed with recomputation, which needs no further copies and saves more memory."""
        everything = range(len(self._planner.sizes))
        for least in (1, 0) if self._planner.is_needed else (0,):
            yield from ((replace(planner, validates=validates), least) for planner in self._offloading_planners)
            for planner in self._all() if self._may_stream else ():
                if planner.memory_mode.recompute:
                    streaming = replace(planner, validates=validates).with_fewest_streamed(least)
                    if streaming.memory_of(everything, least).fits:
                        yield streaming, least

    def _levels(self) -> Iterator[list[MemoryPlanner]]:
        """The planners of each level. A level is tried only when it is needed: 8-bit moments load a large library."""
        for number in count():
            if number == len(self._known_levels):
                modes = next(self._modes, None)
                if modes is None:
                    return
                self._known_levels.append([replace(self._planner, memory_mode=mode) for mode in modes])
            yield self._known_levels[number]

    def _all(self) -> Iterator[MemoryPlanner]:
        return chain.from_iterable(self._levels())


def _with_smaller_passes(planner: MemoryPlanner) -> MemoryPlanner:
    """Once a forward pass keeps all threads of a CPU busy, more sequences in it are only a minor gain."""
    run = planner.run
    everything = range(len(planner.sizes))
    fewest = max(microbatch_sequences(run), THREAD_TOKENS * torch.get_num_threads() / run.train.sequence_length)
    now = planner.memory_mode.forward_sequences or run.train.batch_sequences
    sizes = [size for size in forward_sizes(run, on_gpu=False) if fewest <= size < now]
    choices = [planner, *(planner.with_mode(forward_sequences=size) for size in sizes)]
    limit = choices[-1].memory_of(everything, 0).main_bytes + MINOR_GAIN_BYTES
    return next(one for one in choices if one.memory_of(everything, 0).main_bytes <= limit)


def _with_smaller_heap(planner: MemoryPlanner) -> MemoryPlanner:
    """A heap that is kept holds the activations beside the gradients, because its gaps are too small to be used again.
    New pages cost little if each thread computes long on each of their bytes."""
    mode = planner.memory_mode
    is_wide = planner.work.hidden_size >= THREAD_WIDTH * torch.get_num_threads()
    return planner.with_mode(renews_pages=is_wide and not (mode.adapters or mode.autocast))


def _room_for_microbatches(planner: MemoryPlanner, part: StageSpan, least: int) -> tuple[int, ...]:
    """What has decided for the mode of this planner."""
    held = range(*part)
    fits = planner.memory_of(held, least).fits
    if not fits or len(held) == len(planner.sizes):
        return (fits,)
    return fits, planner.concurrency(part), planner.fills_line(held), planner.fills_line(held, STAGE_IN_FLIGHT)
