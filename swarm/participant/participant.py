"""A peer that trains a language model: a `Node` with a part of the model, a text and a training thread.

create  choose a run, enter the swarm, build this peer's part of the model, and restore its state
start   take part in rounds, and train until told to leave or the run is complete
retire  after a complete run, agree on its result with the other peers and serve it from disk (result/)
"""

from __future__ import annotations

import concurrent.futures
import dataclasses
import functools
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from swarm.averaging.state.rules import rules_of
from swarm.config import PeerConfig
from swarm.config.loop import own_loop_error
from swarm.data.rewards.reward import RewardError, RewardSource
from swarm.data.shared.manifest import file_sources
from swarm.errors import SwarmError
from swarm.events import Bus, Check, Warning
from swarm.host.home import Home
from swarm.host.retention import MINIMAL_RETENTION
from swarm.model.fragments import find_blocks, fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.participant import post_training
from swarm.participant.assemble import PartBuilder, set_up_stage
from swarm.participant.collector import Collector, is_needed_owner
from swarm.participant.mover import Mover
from swarm.participant.node import Node, PeerPhase
from swarm.participant.peer_text import PeerText
from swarm.participant.recovery import Recovery
from swarm.participant.restore import LocalWeights
from swarm.participant.result.handover import Handover
from swarm.participant.result.retirement import Retirement
from swarm.participant.run_choice import choose_run
from swarm.participant.run_folder import RunChoice
from swarm.participant.text.shared_text import SharedText
from swarm.participant.text.text_balance import TextBalance
from swarm.participant.text.text_origin import sharing_checks
from swarm.participant.text.training_text import LazyText
from swarm.train.holding.device_check import choose_checked_device
from swarm.train.holding.held_model import CPU, HeldModel, matches_start
from swarm.train.holding.memory_planner import DoesNotFit, HoldingPlan
from swarm.train.holding.model_sharing import HeldTensors, ModelSender, tensors_of
from swarm.train.loop.trainer import Trainer
from swarm.train.loop.whole import WholeModelTrainer
from swarm.train.storage.result_file import RESULT_FILE


class Participant(Node):
    trainer: Trainer | None

    def __init__(
        self,
        config: PeerConfig,
        home: Home,
        bus: Bus,
        *,
        on_run: Callable[[Path], None] = lambda folder: None,
        waits: bool = False,
        on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        """Join as a `Node`. `on_step(loss, tokens)` is called on the training thread after each step on its text."""
        self.plan: HoldingPlan | None = None
        """which fragments it will hold; None if it trains nothing"""
        self.collects = False
        """whether this is an owner that trains nothing (collector.py)"""
        self.tensors: HeldTensors = lambda index: {}
        self.reward: RewardSource | None = None
        self.retirement: Retirement | None = None
        """None at a rendezvous peer"""
        self.shared_text: SharedText | None = None
        self.text_balance: TextBalance | None = None
        self._balancing: concurrent.futures.Future[None] | None = None
        self._held: HeldModel | None = None
        """the part of the model that was built, until training starts: then its memory belongs to the trainer"""
        self._builder: PartBuilder | None = None
        self._peer_text: PeerText | None = None
        self._text: LazyText | None = None
        self._mover: Mover | None = None
        self._moving: concurrent.futures.Future[None] | None = None
        self._recovery: Recovery | None = None
        self._on_step, self._all_threads = on_step, torch.get_num_threads()
        super().__init__(config, home, bus, on_run=on_run, waits=waits)

    @property
    def handover(self) -> Handover | None:
        """None until the peer has retired, or has joined with a stored result."""
        return self.retirement.handover if self.retirement is not None else None

    @property
    def has_model(self) -> bool:
        return self.plan is not None and self._builder is not None

    # -- join -------------------------------------------------------------------------------------------------------

    def _choose_run(self) -> RunChoice:
        last_run = self.home.last_run_id
        may_be_complete = last_run is not None and (self.home.run_folder(last_run) / RESULT_FILE).is_file()
        device = self._device if self.config.new_swarm or not may_be_complete else CPU  # a GPU stays untouched
        choice = choose_run(self.config, self.home, device, peer_id=self.network.peer_id, emit=self.bus.emit)
        if choice.run is not None:  # before any other peer can connect
            for check in sharing_checks(choice.run, self.home.run_folder(choice.run.run_id)):
                self.bus.emit(check)
            if self.config.role == "rendezvous" and is_needed_owner(choice.run, self.network.peer_id):
                stays = self.config.stay or self.config.until_tokens is None  # as every rendezvous peer does
                self.collects, self.config = True, dataclasses.replace(self.config, role="trainer", stay=stays)
        self.plan = choice.plan
        return choice

    def _load(self, choice: RunChoice) -> None:
        if self.config.role == "trainer":
            if self.run.loop is not None:
                raise own_loop_error(self.run.run_id)
            self.retirement = Retirement(self)
            self.retirement.resume()
            if self.handover is None or self.config.stay:  # newcomers need the base model and the text from a peer
                self._load_model(choice, self._device)

    @functools.cached_property
    def _device(self) -> torch.device:
        began = time.monotonic()
        device, reason, self.config = choose_checked_device(self.config, self.home.path, self.bus.emit)
        self._check("device", f"{device}: {reason}", began)
        return device

    def _load_model(self, choice: RunChoice, device: torch.device) -> None:
        config, network, entry = self.config, self.network, self.entry
        self.reward = post_training.prepare_reward(entry.run, config, entry.folder, device)
        if objective := post_training.describe_objective(entry.run):
            self.bus.emit(Check("learns", objective, 0.0))
        text = self._peer_text = PeerText(
            entry, network, config, self.bus.emit, cache=self.home.path / "cache", swarm_tokens=self.swarm_tokens
        )
        if text.shared is not None:
            self.shared_text = text.shared
            text.shared.join()
        self._builder = PartBuilder(config, entry, network, self.home, self.bus.emit)
        # building can take minutes, and other peers plan with this
        self.plan = self._plan(self._builder, choice, device)
        if self.plan is not None:
            self._reporter.was_idle = self._builder.is_idle
            self.plan, self._held = self._builder.build(self.plan, choice.held, device)
            self.tensors, self.blocks = tensors_of(self._held), [one.blocks for one in self._held.all_fragments]
        ModelSender(
            entry.run,
            network.endpoint,
            lambda index: self.tensors(index),
            base=entry.base_folder,
            run_folder=entry.folder,
            cache=self._builder.base_cache,
        )
        if self.handover is None and self.plan is not None and self._held is not None:
            self._restore_state(self.plan, self._held, text)
        elif self.handover is None:
            self._begin_collecting()
        if config.new_swarm:
            self.write_checkpoint()  # initial weights that came from a folder are on no other disk yet

    def _plan(self, builder: PartBuilder, choice: RunChoice, device: torch.device) -> HoldingPlan | None:
        try:
            return None if self.collects else builder.plan(choice, device, functools.partial(setattr, self, "plan"))
        except DoesNotFit as error:
            if not (self.run.share_text and is_needed_owner(self.run, self.network.peer_id)):
                raise
            self.collects = True
            self.bus.emit(Warning(f"{error.what} into this machine's memory, so only your friends will train it"))
            return None

    def _begin_collecting(self) -> None:
        fragments = fragments_of(self.run, build_skeleton(self.run))
        collector = self.network.run(Collector.create(self.context(MINIMAL_RETENTION), fragments, self.entry.folder))
        collector.restore()
        self.averager, self.blocks = collector, [one.blocks for one in fragments]
        self.follow_amendments(collector)
        self.bus.emit(Check("state", "this peer trains nothing: it serves the run, and collects its result", 0.0))
        if self.shared_text is not None:
            self.shared_text.follow_additions(collector)
        elif file_sources(self.run):
            self.bus.emit(Warning("nobody trains on your text, since it is not shared: --share-text would share it"))

    def _restore_state(self, plan: HoldingPlan, held: HeldModel, text: PeerText) -> None:
        """Bring the part of the model to the swarm's newest state, and the text to where this peer was."""
        run, is_whole = self.run, plan.fragment_span == (0, self.run.fragments)
        weights = LocalWeights(
            held.all_fragments,
            dict(held.model.named_parameters()),
            held.states,
            matches_start(run, held),
            spares_fit=plan.spares_fit,
            blocks_at=lambda: find_blocks(build_skeleton(run))[0],
        )
        disk = self.config.spare_disk if text.shared is None else text.shared.spare_disk()
        position = self.restore(weights, spare_disk=disk, retention=plan.planner.memory_mode.retention)
        if text.shared is not None and self.averager is not None:
            text.shared.follow_additions(self.averager)
        self._text = LazyText(lambda: text.open(position, is_whole_model=is_whole))
        if held.fragments[0].index == 0:
            self._text.open()  # now, so that a mistake in the run's data ends the join

    # -- train ------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Take part in the swarm and begin to train (a rendezvous peer only takes part)."""
        self.start_averaging()
        self.start_training()

    def start_training(self) -> None:
        began = time.monotonic()
        if self.averager is not None and self._peer_text is not None and (pacer := self._peer_text.pacer):
            self.text_balance = TextBalance(self, self.averager, pacer, self.entry.folder)
            self._balancing = self.network.submit(self.text_balance.run_forever())
        if self.averager is not None and not self.collects:
            trainer, self._held = self._make_trainer(), None
            self._begin_training(trainer)
            trainer.start()
            if self.shared_text is not None:
                self.shared_text.start()
            # now, because other peers would learn only from the next heartbeat that this one serves
            self.network.submit(self.network.directory.exchange_all_statuses())
            if self._mover is not None:
                self._moving = self.network.submit(self._mover.run_forever())
        self._check("training", f'you are "{self.name}"; stop with Ctrl+C (it finishes the round first)', began)

    def _make_trainer(self) -> Trainer:
        run, held, plan, text, averager = self.run, self._held, self.plan, self._text, self.averager
        assert held and plan and text and averager and self._builder
        if len(held.fragments) < run.fragments:
            stage, self._mover = set_up_stage(self, held, plan, text, self._stepped, self._builder.fetch_base)
            self.tensors = self._mover.tensors
            return stage
        sampler = post_training.sampler_of(run, self.reward, self.entry.base_folder, self.bus.emit, self.swarm_tokens)
        whole = WholeModelTrainer(
            held, plan, text.open(), averager, self.network, self.boundary, sampler=sampler, on_step=self._stepped
        )
        if rules_of(run).allows_rollback:
            self._recovery = Recovery(averager, self.entry.folder)
            whole.on_skipped_step = functools.partial(self._recovery.on_loss, math.inf)
        return whole

    def _stepped(self, loss: float, tokens: int) -> None:
        assert self._peer_text is not None
        self._peer_text.on_step(tokens)
        if self._recovery is not None:
            self._recovery.on_loss(loss)
        self._on_step(loss, tokens)

    def set_limits(self, config: PeerConfig) -> None:
        """Apply the upload and thread limits of this config."""
        if config.threads != self.config.threads:  # each thread has its own number, so the training thread sets it
            self.boundary.submit(lambda: torch.set_num_threads(config.threads or self._all_threads))
        if config.max_upload != self.config.max_upload:
            self.network.endpoint.limit_upload(config.max_upload or math.inf)
        self.config = dataclasses.replace(self.config, threads=config.threads, max_upload=config.max_upload)

    # -- what it adds to a node ---------------------------------------------------------------------------------------

    def _more_status(self) -> dict[str, Any]:
        trainer, mover = self.trainer, self._mover if self.trainer else None
        planned = list(self.plan.fragment_span) if self.plan is not None else None
        text = self._peer_text.status() if self._peer_text else None
        if text is not None and self.averager is not None and not self.averager.may_train():
            text = text.model_copy(update={"readings": {}})  # others read the rows that it had claimed
        span, pacer = mover.status_serving() if mover else planned, self._peer_text and self._peer_text.pacer
        return {
            "serving": span if self._is_training() else None,
            "pace": pacer.report() if pacer and span and span[0] == 0 and self.text_balance else None,
            "target": mover.status_target() if mover else None if trainer else planned,
            "speed": trainer.speed if trainer else 0.0,
            "pieces": trainer.piece_limits if trainer else None,
            "claim": mover.status_claim() if mover else None,
            "text": text,
        }

    async def _tick(self) -> None:
        if self._recovery is not None and self.averager is not None and self.phase is PeerPhase.ACTIVE:
            self._recovery.poll(time.monotonic())
        await super()._tick()
        if self._peer_text is not None and self.trainer is not None:
            self._peer_text.report_changes()

    def _writes_checkpoints(self) -> bool:
        return self._text is not None and self.handover is None

    def _data_position(self) -> dict[str, Any]:
        return self._text.position() if self._text is not None else {}

    def leave_reason(self) -> str | None:
        """Also raises SwarmError if training has failed."""
        if self.trainer is not None and self.trainer.error is not None:
            error = self.trainer.error
            if isinstance(error, RewardError):  # the weights are sound, so they go into a last round
                self.leave()
                raise error
            raise SwarmError(
                "training failed with an error",
                why=f"{type(error).__name__}: {error}",
                do="start again: the same command resumes; -v shows where it happened",
            ) from error
        if self._recovery is not None and self._recovery.error is not None:
            raise self._recovery.error
        return super().leave_reason()

    def leave(self) -> None:
        super().leave()
        if isinstance(self.averager, Collector):
            self.averager.write_checkpoint()
        for text in self.shared_text, self.text_balance:
            if text is not None and not self.is_complete():
                text.warn_before_leaving()

    def close(self) -> None:
        if self.shared_text is not None:
            self.shared_text.close()
        super().close()

    def _stop_training(self) -> None:
        for work in filter(None, (self._moving, self._balancing)):
            work.cancel()
        if self._text is not None:
            self._text.close()  # the training thread may be waiting for text
        if self.trainer is not None:
            self.trainer.stop()
