"""Builds a peer's part of the model, and what trains it: the whole model, or a part of it that may change."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from swarm.averaging.averager import Averager
from swarm.config import PeerConfig, RunConfig
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.events import Check, Event, Warning
from swarm.host.home import Home
from swarm.model.block_compiler import BlockCompiler
from swarm.model.received_base import is_received
from swarm.network.network import Network
from swarm.participant.arrive import SwarmEntry
from swarm.participant.first_part import first_part, plan_part
from swarm.participant.mover import Mover, MoverContext
from swarm.participant.own_status import OwnStatus
from swarm.participant.report import no_work_warning
from swarm.participant.run_choice import RunChoice
from swarm.participant.text.text_found import check_text_found
from swarm.participant.text.training_text import LazyText
from swarm.placement.placement_snapshot import StageSpan
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.fragment_tensors import split_fragments
from swarm.train.holding.held_model import HeldModel, build_held_model, slow_base_note
from swarm.train.holding.model_sharing import HeldTensors, ModelReceiver, tensors_of
from swarm.train.holding.planner import HoldingPlan
from swarm.train.loop.boundary import Boundary
from swarm.train.loop.serving import PipelineService, start_pipeline_service
from swarm.train.loop.stage import StageTrainer
from swarm.train.loop.trainer import Trainer
from swarm.train.loop.whole import WholeModelTrainer
from swarm.train.optim.grpo import GrpoOptimizer
from swarm.train.optim.inner import InnerOptimizer
from swarm.train.optim.optimizers import OptimizerSet
from swarm.units import format_layers


class PartBuilder:
    """Builds this peer's part of the model, and fetches its frozen base from other peers if necessary."""

    def __init__(
        self,
        config: PeerConfig,
        entry: SwarmEntry,
        network: Network,
        status: OwnStatus,
        home: Home,
        emit: Callable[[Event], None],
    ) -> None:
        self._config, self._entry, self._network, self._status = config, entry, network, status
        self._home, self._emit = home, emit
        self._receiver: ModelReceiver | None = None
        self.base_cache = BaseCache(home.path, say=lambda text: emit(Check("model", text, 0.0)))
        self.is_idle = False
        """the user was warned that no peer sends work to this part"""

    def build(self, choice: RunChoice, device: torch.device) -> tuple[HoldingPlan, HeldModel]:
        """Decide which part of the model this peer will hold, and build it, or the first fragment of it."""
        began, entry, peer_id = time.monotonic(), self._entry, self._network.peer_id
        plan, held = choice.plan, choice.held
        if entry.base_folder is not None and is_received(entry.base_folder):
            self._receiver = ModelReceiver(
                entry.run,
                self._network,
                Path(entry.base_folder),
                say=lambda text: self._emit(Check("model", text, 0.0)),
            )
        if plan is None or held is None:
            statuses = self._network.directory.alive()
            config = dataclasses.replace(self._config, base=entry.base_folder)
            plan = plan_part(entry.run, config, device, statuses=statuses, peer_id=peer_id)
            if plan.fragment_span[0] == 0:
                check_text_found(entry.run, entry.files)
            elif warning := no_work_warning(plan.fragment_span, statuses.values(), entry.run.fragments):
                self._emit(warning)  # now, before this peer downloads what it may never use
                self.is_idle = True
            self._status.plan = plan  # before the model is built, which can take minutes: other peers plan with it
            part = first_part(entry.run, plan, entry.folder, statuses=statuses, peer_id=peer_id)
            self._network.run(self.fetch_base(range(*part)))
            held = build_held_model(
                entry.run, part=part, weights_from=entry.base_folder, device=device, cache=self.base_cache
            )
        if note := slow_base_note(entry.run, device):
            self._emit(Check("model", note, 0.0))
        held_blocks = [block for one in held.all_fragments[slice(*plan.fragment_span)] for block in range(*one.blocks)]
        most = f"{format_layers(held_blocks)}, {plan.memory_summary}"
        text = f"{plan.description}; {most}\n{plan.memory_plan.table()}"
        self._emit(Check("memory", text, round(time.monotonic() - began, 1)))
        if self._config.compile:
            cache = self._home.path / "cache" / "compiled"
            plan = plan.computed_by(BlockCompiler(cache=cache, warn=lambda text: self._emit(Warning(text))))
            self._emit(Check("compile", "blocks are compiled in the first step, which can take minutes", 0.0))
        held.model.to(device)  # type: ignore[arg-type]
        plan.planner.memory_mode.prepare_model(held.model)
        return plan, held

    async def fetch_base(self, fragments: Iterable[int]) -> None:
        if self._receiver is not None:
            await self._receiver.fetch(fragments)


@dataclass(frozen=True)
class TrainingSetup:
    trainer: Trainer
    mover: Mover | None
    """None: the whole model is held"""
    tensors: HeldTensors
    optimizers: OptimizerSet


def set_up_training(
    run: RunConfig,
    held: HeldModel,
    plan: HoldingPlan,
    averager: Averager,
    network: Network,
    boundary: Boundary,
    *,
    text: LazyText,
    may_move: bool,
    may_read_text: bool,
    emit: Callable[[Event], None],
    on_step: Callable[[float, int], None],
    fetch_base: Callable[[Iterable[int]], Awaitable[None]],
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
        make_inner = (
            InnerOptimizer
            if sampler is None
            else partial(GrpoOptimizer, sampler=sampler, prompts_at_once=plan.prompts_at_once)
        )
        inner = make_inner(
            held.model,
            held.fragments,
            run,
            between=lambda: serving.run_pending_work(),
            warn=warn,
            optimizer_bits=mode.optimizer_bits,
            at_once=mode.forward_sequences,
            autocast=mode.autocast,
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
        network.peer_id,
        context,
        fragments,
        serving=span,
        target=plan.fragment_span,
        may_move=may_move,
        may_read_text=may_read_text,
    )
    return TrainingSetup(trainer, mover, mover.tensors, optimizers)
