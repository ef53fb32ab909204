"""Answers `swarm chat`, `serve` and `evaluate` with the result of a complete run, at a peer that stays.

Requests pass through the stages as they do during training. But the training thread has ended, so the thread of the
ending computes them while it waits, and the working weights are replaced by those that an export would have.
"""

import asyncio
import random
import time
from collections.abc import Sequence

import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.config import RunConfig
from swarm.model.architecture import max_positions
from swarm.model.fragments import fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.model.weights.weight_slices import read_into
from swarm.network.network import Network
from swarm.peer.join.model_sharing import HeldTensors
from swarm.pipeline import transport
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.routing import Router
from swarm.pipeline.stage_directory import StageDirectory
from swarm.pipeline.work_queue import WorkQueue
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.fragment_tensors import FragmentTensors, join_fragments
from swarm.train.memory.memory_planner import HoldingPlan
from swarm.train.serving import stage_compute
from swarm.train.state_weights import state_reader
from swarm.train.step.training_step import TrainingStep


def compute_for_answers(plan: HoldingPlan, tensors: HeldTensors, device: torch.device) -> StageCompute:
    """What a trainer would compute with, for a peer that has loaded its part after the end of the run."""
    run = plan.planner.run
    mode = plan.planner.memory_mode
    fragments = [one for one in fragments_of(run, build_skeleton(run)) if tensors(one.index)]
    stage = join_fragments(run, [FragmentTensors(one, dict(tensors(one.index))) for one in fragments])
    mode.prepare_blocks(stage.model, device)
    step = TrainingStep(stage, fragments, run, **mode.step_options(device))
    compute = stage_compute(step)
    precision = plan.precision or PrecisionCheck(run, mode, device)
    precision.control(step.compute, compute.graphs)
    compute.pass_check = precision
    return compute


class Answerer:
    """Answers questions with the result of a complete run. Its request handlers replace those of the peer's training.
    Do not call its methods on the network's thread."""

    def __init__(self, run: RunConfig, compute: StageCompute, network: Network) -> None:
        self._compute = compute
        self._work = WorkQueue()
        blocks = range(compute.stage.start, compute.stage.end)
        self._layouts = {
            one.index: fragment_layout(one) for one in compute.fragments.values() if one.blocks[0] in blocks
        }
        self._handler = network.run(self._start(run, network))

    @property
    def span(self) -> list[int] | None:
        """The fragments [first, end) with which it answers now."""
        first = self._handler.first
        end = self._handler.end
        return [first, end] if first < end else None

    def load(self, states: Sequence[GlobalState]) -> None:
        """Answer with these weights from now on, or not at all if they lack a fragment of this peer."""
        self._handler.first = self._handler.end = 0
        own = [state for state in states if state.fragment in self._layouts]
        if len(own) < len(self._layouts):
            return
        self._compute.before_write()
        read = state_reader(self._layouts, own)
        for slot in (slot for layout in self._layouts.values() for slot in layout.slots):
            read_into(self._compute.stage.model.get_parameter(slot.name), read, slot.name)
        self._handler.first, self._handler.end = min(self._layouts), max(self._layouts) + 1

    def answer_for(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (left_s := deadline - time.monotonic()) > 0:
            self._work.run_next(wait_s=left_s)

    async def _start(self, run: RunConfig, network: Network) -> MicrobatchHandler:
        config = self._compute.stage.model.config.get_text_config()
        bits, back_bits = run.wire_bits
        handler = MicrobatchHandler(
            network.peer_id,
            transport.LinkTransport(network.endpoint),
            self._work,
            self._compute,
            Router(clock=asyncio.get_running_loop().time, rng=random.Random()),
            shape=ModelShape.of(
                run, hidden=config.hidden_size, vocabulary=config.vocab_size, positions=max_positions(config)
            ),
            first=0,
            end=0,
            peers=StageDirectory(network.directory),
            bits=bits,
            back_bits=back_bits,
            adapts_bits=not run.averaging.method.is_exact,
        )
        transport.register_handlers(handler, network.endpoint)
        return handler
