"""What a peer needs to compute microbatches for others, and to send its own down the pipeline.

Peers with the whole model serve as well: between two microbatches of their own they compute those of others, so that
peers with only the first fragments find the next stage.
"""

import asyncio
import itertools
import random
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from swarm.averaging.averager import Averager
from swarm.averaging.context import RoundContext
from swarm.config import RunConfig
from swarm.data.base.text_stream import TextStream
from swarm.events import Warning
from swarm.model.architecture import max_positions
from swarm.model.structure import structure_of
from swarm.network.network import Network
from swarm.pipeline import transport
from swarm.pipeline.answer_checks import AnswerChecks
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.loss_listener import LossListener
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.origin import Origin
from swarm.pipeline.routing import Router
from swarm.pipeline.stage_directory import TrainerDirectory
from swarm.pipeline.time_account import TimeAccount
from swarm.pipeline.work_queue import WorkQueue
from swarm.train.boundary import Boundary
from swarm.train.memory.memory_modes import NextMode
from swarm.train.memory.memory_planner import HoldingPlan, MemoryPlanner
from swarm.train.memory.microbatches import microbatch_sequences
from swarm.train.optim.step_size import OwnStep
from swarm.train.schedule import TrainingSchedule
from swarm.train.stage_steps import StageSteps, steps_class
from swarm.train.step.offloaded_stage import OffloadedStage
from swarm.train.step.training_step import TrainingStep
from swarm.train.updates import Updates

FORGET_EVERY_S = 10.0
NUMBERS_A_MS = 1000
"""The first microbatch's number is the time in ms times this, so that a peer that starts again uses no number twice."""


@dataclass
class PipelineService:
    """The parts with which a peer serves microbatches. `work`, `compute` and `steps` are used on the training thread,
    `chain` and `new_origin` on the network's."""

    work: WorkQueue
    compute: StageCompute
    steps: StageSteps
    chain: MicrobatchHandler
    boundary: Boundary
    time_account: TimeAccount
    context: RoundContext
    link_calls: transport.LinkTransport
    numbers: Iterator[int]
    """This yields the numbers of this peer's own microbatches."""

    def new_origin(self, stream: TextStream, listener: LossListener) -> Origin:
        """Return what makes this peer's own microbatches, for a peer that serves the first fragment."""
        return Origin(
            self.context.keypair.peer_id,
            self.chain,
            self.link_calls,
            stream,
            rows=microbatch_sequences(self.context.run),
            numbers=self.numbers,
            max_in_flight=self.chain.max_in_flight,
            listener=listener,
            warn=lambda text: self.context.emit(Warning(text)),
        )

    def limit_in_flight(self, planner: MemoryPlanner, held: Collection[int], whole: int) -> None:
        """Admit the microbatches that fit beside these fragments: `whole` ones, and the inputs of further ones."""
        overflow = planner.overflow(held, whole)
        self.compute.graphs.budget = planner.graph_budget(held, whole) if overflow else None
        self.chain.max_in_flight = whole + overflow
        self.chain.overflow = overflow
        self.chain.piece_limits = planner.piece_limits(held, whole, overflow)

    def run_pending_work(self, *, is_idle: bool = False) -> None:
        """Let rounds write to the weights, and compute the queued microbatches of other peers. These get at most half
        of the time, so that they cannot displace this peer's own training, or all of it if that is waiting (`is_idle`).
        A peer with the whole model calls this between two microbatches."""
        self.boundary.run_pending()
        self.work.run_pending(self.boundary.run_pending, is_idle=is_idle)


async def start_pipeline_service(
    run: RunConfig,
    step: TrainingStep,
    averager: Averager,
    schedule: TrainingSchedule,
    network: Network,
    boundary: Boundary,
    *,
    plan: HoldingPlan,
    listener: LossListener,
) -> PipelineService:
    """Begin to accept microbatches from other peers. Call it on the network's thread.

    Args:
        run: The run's config.
        step: Has this peer's fragments, and computes their passes.
        averager: Is told of each inner step. The service ends with it.
        schedule: Gives the learning rate.
        network: Connects this peer to the other stages.
        boundary: Lets rounds write to the weights between two microbatches.
        plan: Limits the microbatches in flight.
        listener: Hears the loss of each microbatch.

    Returns:
        The parts with which the training thread serves microbatches.
    """
    mode = plan.planner.memory_mode

    first = min(step.fragments)
    end = max(step.fragments) + 1
    work = WorkQueue()
    compute = stage_compute(step, keeps_parts=mode.keeps_parts, uses_trees=run.averaging.pace.needs_fresh_gradients)
    offloaded = plan.planner.with_mode(offloads_inputs=True).memory_of(range(*plan.fragment_span), 0)
    step.compute.oom_splitter.next_mode = NextMode(
        mode, lambda: compute.stage.model, step.fragments, may_offload_inputs=offloaded.fits
    )
    if plan.precision is not None:
        plan.precision.control(step.compute, compute.graphs)
        compute.pass_check = plan.precision
    averager.context.watch_writes(compute)
    link_calls = transport.LinkTransport(network.endpoint)
    config = step.stage.model.config.get_text_config()
    bits, back_bits = run.wire_bits
    updates = Updates(run, step.fragments, averager, schedule, network)
    size = OwnStep(run, config.hidden_size, most_rows=mode.step_sequences)
    steps = steps_class(run)(run, updates, compute, averager, size)
    router = Router(clock=asyncio.get_running_loop().time, rng=random.Random())
    reputation = averager.context.reputation
    # A stored run may have several fragments although only the whole model computes the right result.
    may_hand_over = structure_of(step.stage.model).has_stages
    chain = MicrobatchHandler(
        network.peer_id,
        link_calls,
        work,
        compute,
        router,
        shape=ModelShape.of(
            run, hidden=config.hidden_size, vocabulary=config.vocab_size, positions=max_positions(config)
        ),
        first=first,
        end=end,
        peers=TrainerDirectory(network.directory, reputation, may_hand_over=may_hand_over),
        bits=bits,
        back_bits=back_bits,
        adapts_bits=not run.averaging.method.is_exact,
        versions=steps,
        listener=listener,
    )
    chain.stage_runner.fragment_work = plan.planner.fragments().work
    numbers = itertools.count(int(time.time() * 1000) * NUMBERS_A_MS)
    AnswerChecks(
        network.peer_id,
        chain,
        link_calls,
        router,
        reputation,
        numbers=numbers,
        tasks=averager.context.tasks,
        rng=random.Random(),
    )

    time_account = TimeAccount(chain, work, averager.gate)
    averager.context.spawn(time_account.run())
    service = PipelineService(
        work, compute, steps, chain, boundary, time_account, averager.context, link_calls, numbers
    )
    service.limit_in_flight(plan.planner, range(*plan.fragment_span), plan.max_in_flight)
    transport.register_handlers(chain, network.endpoint)
    network.directory.subscribe(on_ended=chain.on_ended)
    averager.context.spawn(_forget_forever(chain))  # ends with the averager
    return service


def stage_compute(step: TrainingStep, *, keeps_parts: bool = False, uses_trees: bool = False) -> StageCompute:
    """Computes a pipeline's microbatches with the fragments and the passes of this step."""
    if step.offloading is not None:
        return OffloadedStage(step, uses_trees=uses_trees)
    return StageCompute(
        step.stage,
        step.fragments.specs,
        step.parameters,
        spans=step.compute,
        keeps_parts=keeps_parts,
        training_loss=step.loss,
        uses_trees=uses_trees,
    )


async def _forget_forever(chain: MicrobatchHandler) -> None:
    """Expire the microbatches of dead peers, which would otherwise fill the memory until no new one is accepted."""
    while True:
        await asyncio.sleep(FORGET_EVERY_S)
        await chain.forget_old()
