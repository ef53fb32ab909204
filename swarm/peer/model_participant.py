"""A peer that trains a language model: a `BaseParticipant` with a part of the model, a text and a training thread.

join    choose a run, enter the swarm, build this peer's part of the model, and restore its state
start   take part in rounds, and train until told to leave or the run is complete
retire  after a complete run, agree on its result with the other peers and serve it from disk (result/)

roles.py says what each kind of peer holds, and phase.py how far it is.
"""

import concurrent.futures
import dataclasses
import functools
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from swarm.averaging.averager import Averager
from swarm.config import PeerConfig, RunConfig
from swarm.config.consent import TextWithheld
from swarm.config.loop import own_loop_error
from swarm.config.peer import TEXT_TIMEOUT_S
from swarm.data.rewards.reward import RewardError, RewardSource
from swarm.data.shared.manifest import file_sources
from swarm.errors import ConfigError, HomeError, SwarmError, one_line
from swarm.events import Bus, Check, Warning
from swarm.home.home import Home
from swarm.host.hardware.device import device_name
from swarm.host.hardware.retention import MINIMAL_RETENTION
from swarm.launch.run_choice import choose_run
from swarm.model.fragments import find_blocks, fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.network.wire.records import MAX_DEVICE_CHARS
from swarm.peer import leave, post_training
from swarm.peer.assemble import PartBuilder
from swarm.peer.data.peer_text import PeerText
from swarm.peer.data.text_consent import allows_stages, apply_consent
from swarm.peer.data.training_text import LazyText
from swarm.peer.health.device_watch import DeviceWatch
from swarm.peer.health.recovery import LossRecovery
from swarm.peer.join.model_sharing import MODEL, ModelObjectSource, tensors_of
from swarm.peer.join.restore import LocalWeights
from swarm.peer.join.run_folder import RunChoice, noted_files
from swarm.peer.participant import BaseParticipant
from swarm.peer.phase import PeerPhase
from swarm.peer.result.answering import Answerer, compute_for_answers
from swarm.peer.result.collector import Collector, is_needed_owner
from swarm.peer.roles import (
    CaughtUp,
    Collecting,
    Connecting,
    FollowingRounds,
    Holding,
    Inputs,
    Joining,
    Providing,
    Role,
    ServingResult,
    Training,
)
from swarm.peer.spare_bases import SpareBases
from swarm.pipeline.loss_listener import LossListener
from swarm.private_data.text_balance import TextBalance
from swarm.shared_data.deleted_rows import DeletedRows
from swarm.shared_data.shared_text import SharedText
from swarm.shared_data.text_origin import sharing_checks
from swarm.store.models import stored_progress
from swarm.train.checks.device_check import choose_checked_device
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.held_model import CPU, HeldModel, matches_start, start_from_hub
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan
from swarm.train.trainer import Trainer


class Participant(BaseParticipant, LossListener):
    """A peer's part in the run of a language model.

    `on_step(loss, tokens)` is called on the training thread after each step on this peer's text."""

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
        super().__init__(config, home, bus, on_run=on_run, waits=waits)
        self.role: Role = Joining()
        self._collector: Collector | None = None
        self._bases: SpareBases | None = None
        self.offers_text = False
        """Whether it declares its text without training, because it has joined a complete run"""
        self._training_tasks: list[concurrent.futures.Future[None]] = []
        self._recovery: LossRecovery | None = None
        self._device_watch: DeviceWatch | None = None
        self._on_step = on_step
        self._all_threads = torch.get_num_threads()

    @property
    def has_model(self) -> bool:
        return isinstance(self.role, Holding)

    @property
    def plan(self) -> HoldingPlan | None:
        return self.role.plan if isinstance(self.role, Holding) else None

    @property
    def device(self) -> torch.device:
        return self._device

    @property
    def reward(self) -> RewardSource | None:
        return self.role.inputs.reward if isinstance(self.role, Providing) else None

    @property
    def text_balance(self) -> TextBalance | None:
        return self.role.inputs.balance if isinstance(self.role, Providing) else None

    @property
    def shared_text(self) -> SharedText | None:
        text = self._peer_text()
        return text.shared if text is not None else None

    def tensors(self, fragment: int) -> Mapping[str, torch.Tensor]:
        """The tensors of a fragment that are in memory."""
        return self.role.tensors(fragment)

    def _peer_text(self) -> PeerText | None:
        role = self.role
        if isinstance(role, Joining):
            return role.text
        return role.inputs.text if isinstance(role, Providing) else None

    # -- join -------------------------------------------------------------------------------------------------------

    def _choose_run(self) -> RunChoice:
        last_run = self.home.last_run_id
        may_be_complete = last_run is not None and self.home.run_store(last_run).result.exists()
        device = self._device if self.config.new_swarm or not may_be_complete else CPU  # a GPU stays untouched
        choice = choose_run(self.config, self.home, device, peer_id=self.network.peer_id, emit=self.bus.emit)
        if choice.run is not None:  # before any other peer can connect
            self._check_deleted_rows(choice.run)
            for check in sharing_checks(choice.run, self.home.run_store(choice.run.run_id)):
                self.bus.emit(check)
            if self.config.role == "rendezvous" and is_needed_owner(choice.run, self.network.peer_id):
                stays = self.config.stay or self.config.until_tokens is None  # as every rendezvous peer does
                self.collects = True
                self.config = dataclasses.replace(self.config, stay=stays)
        self.role = Joining(choice.plan)
        return choice

    def _check_deleted_rows(self, run: RunConfig) -> None:
        """Raises TextWithheld. A complete run trains on nothing, and withholds its text only if this peer stays."""
        store = self.home.run_store(run.run_id)
        rows = DeletedRows.of(run, store, noted_files(run, store), self.keypair) if run.text_digest else None
        if rows is None or (stored_progress(store, run, is_quick=True).is_complete and not self.config.keep_text):
            return
        if rows.withhold_if_any(keeps=self.config.keep_text):
            raise TextWithheld(run.run_id)

    def _check_run(self) -> None:
        super()._check_run()
        if self.run.loop is not None and (self.config.role != "rendezvous" or self.collects):
            raise own_loop_error(self.run.run_id)

    def _load(self, choice: RunChoice) -> None:
        apply_consent(self.config, self.entry.store, self.entry.files)
        if self.config.role == "rendezvous" and not self.collects:
            self.role = Connecting()
        elif not self.entry.store.late_text.exists() and self._resume_result() and not self.config.stay:
            self.role = ServingResult()
        else:  # a complete peer that stays loads the base model and the text, which newcomers need
            self._load_model(choice, self._device)

    @functools.cached_property
    def _device(self) -> torch.device:
        began = time.monotonic()
        device, reason, self.config = choose_checked_device(self.config, self.home.path, self.bus.emit)
        self._check("device", f"{device}: {reason}", began)
        return device

    @functools.cached_property
    def _device_name(self) -> str:
        return device_name(self._device)[:MAX_DEVICE_CHARS]

    def _load_model(self, choice: RunChoice, device: torch.device) -> None:
        config = self.config
        network = self.network
        entry = self.entry
        reward = post_training.prepare_reward(entry.run, config, entry.store, device)
        if objective := post_training.describe_objective(entry.run):
            self.bus.emit(Check("learns", objective, 0.0))
        text = PeerText(
            entry, network, config, self.bus.emit, cache=self.home.path / "cache", swarm_tokens=self.phase_tokens
        )
        joining = Joining(choice.plan, text)
        self.role = joining
        if text.shared is not None:
            text.shared.join()
        builder = PartBuilder(config, entry, network, self.home, self.bus.emit)
        joining.plan = self._plan(builder, choice, device, joining)
        if joining.plan is None:
            self._provide(Collecting(Inputs(text, reward)), builder)
            if self.phase is PeerPhase.JOINING:
                self._begin_collecting()
        else:
            self._reporter.was_idle = builder.is_idle
            text.cut_tokens = builder.cut_tokens
            plan, held = builder.build(joining.plan, choice.held, device)
            self.blocks = [one.blocks for one in held.all_fragments]
            holding = Holding(Inputs(text, reward), plan, tensors_of(held))
            self._provide(holding, builder)
            if self.phase is PeerPhase.JOINING:
                self._restore_state(holding, held, builder)
        if config.new_swarm:
            self.try_checkpoint()  # initial weights that came from a folder are on no other disk yet
        elif joining.plan is not None and joining.plan.fragment_span != (0, self.run.fragments):
            self._keep_initial_stage()

    def _keep_initial_stage(self) -> None:
        """Save a stage's untrained weights, to which the run returns if its default rate does harm."""
        if self.run.train.default_rate is not None and not self.swarm_tokens():
            self.try_checkpoint()

    def _provide(self, role: Providing, builder: PartBuilder) -> None:
        self.role = role
        entry = self.entry
        object_source = ModelObjectSource(
            entry.run,
            self.tensors,
            base=entry.base_folder,
            store=entry.store,
            cache=builder.base_cache,
        )
        entry.server.share(MODEL, object_source)
        if entry.run.shares_base and entry.run.model.source is None:
            self._bases = SpareBases(entry, self.network, self.home.path, object_source, self.status)

    def _plan(self, builder: PartBuilder, choice: RunChoice, device: torch.device, role: Joining) -> HoldingPlan | None:
        try:
            return None if self.collects else builder.plan(choice, device, functools.partial(setattr, role, "plan"))
        except DoesNotFit as error:
            if not (self.run.has_common_text and is_needed_owner(self.run, self.network.peer_id)):
                raise
            self.collects = True
            self.bus.emit(Warning(f"{error.what} into this machine's memory, so only your friends will train it"))
            return None

    def _begin_collecting(self) -> None:
        fragments = fragments_of(self.run, build_skeleton(self.run))
        collector = self.network.run(Collector.create(self.context(MINIMAL_RETENTION), fragments, self.entry.store))
        collector.restore()
        self._collector = collector
        self.blocks = [one.blocks for one in fragments]
        self._install(collector.averager)
        self.bus.emit(Check("state", "this peer trains nothing: it serves the run, and collects its result", 0.0))
        if self.shared_text is not None:
            self.shared_text.follow_additions(collector.averager)
        elif file_sources(self.run):
            self.bus.emit(Warning("nobody trains on your text, since it is not shared: --share-text would share it"))

    def _restore_state(self, role: Holding, held: HeldModel, builder: PartBuilder) -> None:
        """Bring the part of the model to the swarm's newest state, and the text to where this peer was."""
        run = self.run
        plan = role.plan
        text = role.inputs.text
        is_whole = plan.fragment_span == (0, self.run.fragments)
        weights = LocalWeights(
            held.all_fragments,
            dict(held.model.named_parameters()),
            held.states,
            matches_start(run, held),
            spares_fit=plan.spares_fit,
            blocks_at=lambda: find_blocks(build_skeleton(run))[0],
            saved=builder.saved,
            open_start=partial(start_from_hub, run, held.all_fragments),
        )
        builder.saved = None
        disk = self.config.spare_disk if text.shared is None else text.shared.spare_disk()
        position = self.restore(weights, spare_disk=disk, retention=plan.planner.memory_mode.retention)
        if text.shared is not None and self.averager is not None:
            text.shared.follow_additions(self.averager)
        precision = PrecisionCheck(
            run,
            plan.planner.memory_mode,
            self._device,
            emit=self.bus.emit,
            has_room_for_float16=plan.has_room_for_float16,
        )
        precision.check_first_stage(held.stage, self.entry.base_folder)
        plan = dataclasses.replace(plan, precision=precision)
        stream = LazyText(lambda: text.open(position, is_whole_model=is_whole, longest_row=plan.longest_row))
        self.role = CaughtUp(role.inputs, plan, role.held_tensors, stream, held, builder)
        if held.fragments[0].index == 0:
            stream.open()  # now, so that a mistake in the run's data ends the join

    # -- train ------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Take part in the swarm and begin to train (a rendezvous peer only takes part)."""
        self.start_averaging()
        self.start_training()

    def start_training(self) -> None:
        began = time.monotonic()
        role = self.role
        if self.averager is not None and self.schedule is not None and isinstance(role, Providing):
            self._balance_texts(self.averager, role.inputs)
            if self._bases is not None:
                self._training_tasks.append(self.network.submit(self._bases.keep_forever(self.averager)))
            if not self.run.averaging.method.is_exact:
                self._recovery = LossRecovery(
                    self.averager, self.schedule, self.entry.folder, role.inputs.text.own_key()
                )
        if isinstance(role, CaughtUp):
            trainer, training = self._prepare_training(role)
            self.role = training
            if self.averager is not None:
                weights = self.config.weights
                self._device_watch = DeviceWatch(self.averager, self._device, weights=weights, home=self.home.path)
            self._begin_training(trainer)
            trainer.start()
            if self.shared_text is not None:
                self.shared_text.start()
            # now, because other peers would learn only from the next heartbeat that this one serves
            self.network.submit(self.network.directory.exchange_all_statuses())
            if training.mover is not None:
                self._training_tasks.append(self.network.submit(training.mover.run_forever()))
        self._check("training", f'you are "{self.name}"; stop with Ctrl+C (it saves its work first)', began)

    def _balance_texts(self, averager: Averager, inputs: Inputs) -> None:
        if inputs.text.pacer is None:
            return
        timeout_s = self.config.text_timeout_s or TEXT_TIMEOUT_S
        inputs.balance = TextBalance(
            averager,
            inputs.text.pacer,
            inputs.text,
            self.entry.store,
            status=self.status,
            is_removed=self.network.membership.is_removed,
            finish_after_s=timeout_s if self.config.finish_without_absent else math.inf,
        )
        self._training_tasks.append(self.network.submit(inputs.balance.run_forever()))

    def _prepare_training(self, role: CaughtUp) -> tuple[Trainer, Training]:
        run = self.run
        averager = self.averager
        assert averager is not None and self.schedule is not None
        sampler = post_training.sampler_of(run, self.reward, self.entry.base_folder, self.bus.emit, self.swarm_tokens)
        if sampler is not None:
            sampler.longest_row = role.plan.longest_row
        may_compile = self.config.compile or not self.config.no_compile
        trainer = Trainer(
            role.held,
            role.plan,
            averager,
            self.schedule,
            self.network,
            self.boundary,
            device=self._device,
            stream=role.stream.open() if role.held.fragments[0].index == 0 else None,
            sampler=sampler,
            cache_home=self.home.path if may_compile else None,
            listener=self,
        )
        if trainer.is_whole_model:
            return trainer, Training(role.inputs, role.plan, role.held_tensors, role.stream, None)
        mover = role.builder.build_mover(averager, trainer, role.held, role.plan, role.stream, self._bases)
        mover.on_loaded = self._keep_initial_stage
        if role.inputs.balance is not None:
            mover.text_share = role.inputs.balance.sole_share
        return trainer, Training(role.inputs, role.plan, mover.tensors, role.stream, mover)

    def on_step(self, loss: float, tokens: int) -> None:
        assert isinstance(self.role, FollowingRounds)
        self.role.inputs.text.on_step(tokens)
        if self._recovery is not None:
            self._recovery.on_loss(loss)
        self._on_step(loss, tokens)

    def on_skipped_step(self) -> None:
        if self._recovery is not None:
            self._recovery.on_loss(math.inf)

    def on_stage_loss(self, loss: float) -> None:
        if self._recovery is not None:
            self._recovery.on_pipeline_loss(loss)

    def set_limits(self, config: PeerConfig) -> None:
        """Apply the upload and thread limits of this config."""
        if config.threads != self.config.threads:  # each thread has its own number, so the training thread sets it
            self.boundary.submit(lambda: torch.set_num_threads(config.threads or self._all_threads))
        if config.max_upload != self.config.max_upload:
            self.network.endpoint.limit_upload(config.max_upload or math.inf)
        self.config = dataclasses.replace(self.config, threads=config.threads, max_upload=config.max_upload)

    # -- what it adds to a base ---------------------------------------------------------------------------------------

    def _more_status(self) -> dict[str, Any]:
        role = self.role
        span = role.span()
        fields: dict[str, Any] = {"target": span}
        if self.trainer is not None:
            fields = {**role.placement(), "speed": self.trainer.speed, "pieces": self.trainer.piece_limits}
            fields["device"] = self._device_name
            fields["time_shares"] = self.trainer.time_shares if self._is_training() else None
        if self._is_training():
            fields["serving"] = span
        elif self.handover is not None and self.handover.answerer is not None:
            fields["serving"] = self.handover.answerer.span
        if self._bases is not None:
            fields["bases"] = self._bases.copies
        if self._recovery is not None:
            fields["health"] = self._recovery.health
        text = self._peer_text()
        if text is None:
            return fields
        fields["text"] = text.status()
        if fields["text"] is not None and self.averager is not None and not self.averager.gate.may_serve():
            fields["text"] = fields["text"].model_copy(update={"readings": {}})  # others read the rows that it claimed
        if (balance := self.text_balance) is not None:
            stage = fields.get("target") or span
            fields["presence"] = balance.presence(is_unreadable=stage is not None and stage[0] > 0 and text.has_own)
            if span and span[0] == 0 and text.is_open:
                fields["pace"] = balance.pace().model_copy(update={"cut_tokens": text.cut_tokens})
        elif self.offers_text and text.pacer is not None and text.declared is not None:
            fields["pace"] = text.pacer.report().model_copy(update={"own": text.declared})
        return fields

    def diagnostics(self) -> dict[str, Any]:
        store = self.entry.store
        consent = {"text_through_stages": allows_stages(store), "use_hub_login": store.hub_login.exists()}
        consent["withholds_text"] = self.shared_text is not None and self.shared_text.is_withheld
        return super().diagnostics() | consent | (self.text_balance.diagnostics() if self.text_balance else {})

    async def _tick(self) -> None:
        if self._recovery is not None and self.phase is PeerPhase.ACTIVE:
            self._recovery.poll(time.monotonic())
        if self._device_watch is not None and self.phase is PeerPhase.ACTIVE:
            self._device_watch.poll()
        await super()._tick()
        if isinstance(self.role, Training):
            self.role.inputs.text.report_changes()

    def _writes_checkpoints(self) -> bool:
        return isinstance(self.role, FollowingRounds)

    def _data_position(self) -> dict[str, Any]:
        return self.role.stream.position() if isinstance(self.role, FollowingRounds) else {}

    def leave_reason(self) -> str | None:
        """Why this peer should leave now, if at all. Raises SwarmError if training has failed."""
        if self.trainer is not None and self.trainer.error is not None:
            error = self.trainer.error
            if isinstance(error, RewardError):  # the weights are sound, so they go into a last round
                self.leave()
                raise error
            if isinstance(error, ConfigError):  # starting again would not help
                raise error
            raise SwarmError(
                "training failed with an error",
                why=f"{type(error).__name__}: {error}",
                do="start again: the same command resumes; -v shows where it happened",
            ) from error
        for watch in (self._recovery, self._device_watch):
            if watch is not None and watch.error is not None:
                raise watch.error
        return super().leave_reason()

    def leave(self) -> None:
        super().leave()
        if self._bases is not None and not (self.is_pausing or self.is_complete() or self._is_cut_off()):
            self.network.run(leave.hand_over_base(self._bases, self.status, self.network.directory, self.bus.emit))
        if self._collector is not None and self.averager is self._collector.averager:
            try:
                self._collector.write_checkpoint()
            except (HomeError, OSError) as error:
                self.bus.emit(Warning(f"no checkpoint was written, but exports find the model: {one_line(error)}"))
        for text in self.shared_text, self.text_balance:
            if text is not None and not self.is_complete():
                text.warn_before_leaving()

    def keep_serving(self) -> None:
        """Go on serving after the end of the run. With `--stay`, a peer that holds a part of the model also answers
        with it."""
        super().keep_serving()
        if not (self.config.stay and self.handover is not None and isinstance(self.role, Holding)):
            return
        if self.trainer is not None:
            compute = self.trainer.serving.compute
        else:
            compute = compute_for_answers(self.role.plan, self.role.held_tensors, self._device)
        self.handover.answer_with(Answerer(self.run, compute, self.network))

    def close(self) -> None:
        if self.shared_text is not None:
            self.shared_text.close()
        super().close()

    def _stop_training(self) -> None:
        for work in self._training_tasks:
            work.cancel()
        if isinstance(self.role, FollowingRounds):
            self.role.stream.close()  # the training thread may be waiting for text
        if self.trainer is not None:
            self.trainer.stop()
