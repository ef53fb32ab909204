"""Put together what trains: of the whole model, or of a part of it that may change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.events import Event, Warning
from swarm.network.network import Network
from swarm.participant.mover import Mover, MoverContext
from swarm.participant.text.lazy_text import LazyText
from swarm.placement.placement_snapshot import StageSpan
from swarm.train.holding.fragment_tensors import split_fragments
from swarm.train.holding.held_model import HeldModel
from swarm.train.holding.model_sharing import HeldTensors, tensors_of
from swarm.train.holding.planner import HoldingPlan
from swarm.train.loop.boundary import Boundary
from swarm.train.loop.serving import PipelineService, start_pipeline_service
from swarm.train.loop.stage import StageTrainer
from swarm.train.loop.trainer import Trainer
from swarm.train.loop.whole import WholeModelTrainer
from swarm.train.optim.grpo import GrpoOptimizer
from swarm.train.optim.inner import InnerOptimizer
from swarm.train.optim.optimizers import OptimizerSet


@dataclass(frozen=True)
class TrainingSetup:
    trainer: Trainer
    mover: Mover | None
    """None: the whole model is held"""
    tensors: HeldTensors
    optimizers: OptimizerSet


def set_up_training(
    run: RunConfig, held: HeldModel, plan: HoldingPlan, averager: Averager, network: Network, boundary: Boundary, *,
    text: LazyText, may_move: bool, may_read_text: bool, emit: Callable[[Event], None],
    on_step: Callable[[float, int], None], fetch_base: Callable[[Iterable[int]], Awaitable[None]],
    sampler: RolloutSampler | None = None,
) -> TrainingSetup:
    """`held`: all fragments of the plan, or one of them, with the swarm's newest weights. `may_move`: to other
    fragments, where the swarm needs them more. `may_read_text`: if not, it never moves to the first fragment.
    `on_step`: as in `Trainer`. `fetch_base`: as in `MoverContext`. `sampler`: in a run with rewards.

    Of a part, nothing keeps `held` itself in memory, so that the mover can free fragments; the caller should not keep
    it, either."""
    def warn(text: str) -> None:
        emit(Warning(text))

    async def serve(optimizers: OptimizerSet) -> PipelineService:
        return await start_pipeline_service(
            run, held, optimizers, averager, network, boundary, in_flight=plan.max_in_flight, mode=mode
        )

    mode = plan.planner.memory_mode
    if len(held.fragments) == run.fragments:
        serving: PipelineService
        make_inner = InnerOptimizer if sampler is None else partial(GrpoOptimizer, sampler=sampler)
        inner = make_inner(
            held.model, held.fragments, run, between=lambda: serving.run_pending_work(), warn=warn,
            optimizer_bits=mode.optimizer_bits, at_once=mode.forward_sequences, autocast=mode.autocast,
        )
        serving = network.run(serve(inner))
        whole = WholeModelTrainer(run, inner, text.open(), serving, averager, network, on_step=on_step)
        return TrainingSetup(whole, None, tensors_of(held), inner)
    optimizers, fragments = OptimizerSet(run, warn=warn, bits=mode.optimizer_bits), split_fragments(held)
    for fragment in fragments:
        optimizers.add(fragment.spec, fragment.parameters)
    serving = network.run(serve(optimizers))
    span: StageSpan = held.fragments[0].index, held.fragments[-1].index + 1
    stream = text.open() if span[0] == 0 else None
    trainer = StageTrainer(run, serving, averager, network, stream=stream, on_step=on_step)
    context = MoverContext(
        run, plan.planner, averager, optimizers, serving, trainer, network.directory, text.open_async, fetch_base, emit
    )
    mover = Mover(
        network.peer_id, context, fragments, serving=span, target=plan.fragment_span, may_move=may_move,
        may_read_text=may_read_text,
    )
    return TrainingSetup(trainer, mover, mover.tensors, optimizers)
