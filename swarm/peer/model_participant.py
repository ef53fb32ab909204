"""The participant that trains a language model. It adds a part of the model, a text and a training thread.

roles.py says what each kind of peer holds, and participant.py has the life cycle that all kinds share.
"""

import concurrent.futures
import dataclasses
import functools
import math
import time
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any

import torch

from swarm.averaging.averager import Averager
from swarm.config import PeerConfig
from swarm.config.loop import own_loop_error
from swarm.data.rewards.reward import RewardError, RewardSource
from swarm.data.shared.manifest import file_sources
from swarm.errors import ConfigError, HomeError, SwarmError, one_line
from swarm.events import Bus, Check
from swarm.home.home import Home
from swarm.host.hardware.device import device_name
from swarm.host.hardware.retention import MINIMAL_RETENTION
from swarm.launch.run_choice import choose_run
from swarm.model.fragments import fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.network.wire.records import MAX_DEVICE_CHARS, TextStatus
from swarm.peer import leave, post_training
from swarm.peer.assemble import PartBuilder
from swarm.peer.callbacks import PeerCallback
from swarm.peer.data.peer_text import PeerText
from swarm.peer.data.text_consent import allows_stages, apply_consent
from swarm.peer.data.text_source import TextSource
from swarm.peer.health.device_watch import DeviceWatch
from swarm.peer.health.recovery import LossRecovery
from swarm.peer.join.model_files import MODEL
from swarm.peer.join.model_sharing import ModelObjectSource, tensors_by_fragment
from swarm.peer.join.restore import LocalWeights
from swarm.peer.join.run_folder import RunChoice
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
    Joining,
    Planning,
    Providing,
    Role,
    ServingResult,
    Training,
)
from swarm.peer.spare_bases import SpareBases
from swarm.pipeline.loss_listener import LossListener
from swarm.train.checks.device_check import choose_checked_device
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.held_model import CPU, HeldModel, RunStart, matches_start
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan
from swarm.train.schedule import TrainingSchedule
from swarm.train.trainer import Trainer


class Participant(BaseParticipant, LossListener):
    """A peer's part in the run of a language model. Call `join` and then `start`, and at the end `leave` and `close`.

    The arguments are those of `BaseParticipant`."""

    trainer: Trainer | None

    def __init__(
        self, config: PeerConfig, home: Home, bus: Bus, callbacks: Sequence[PeerCallback], *, waits: bool = False
    ) -> None:
        super().__init__(config, home, bus, callbacks, waits=waits)
        self.role: Role = Joining()
        self.text: PeerText | None = None
        """It is None at a peer that loads no model. It is set early, so that newcomers can download from this one."""
        self.reward: RewardSource | None = None
        """It is None in a run without rewards."""
        self._collector: Collector | None = None
        self._bases: SpareBases | None = None
        self._training_tasks: list[concurrent.futures.Future[None]] = []
        self._recovery: LossRecovery | None = None
        self._device_watch: DeviceWatch | None = None
        self._all_threads = torch.get_num_threads()

    @property
    def has_model(self) -> bool:
        return isinstance(self.role, Holding)

    @property
    def plan(self) -> HoldingPlan | None:
        return self.role.plan if isinstance(self.role, Holding) else None

    @property
    def is_stage(self) -> bool:
        """Whether the peer holds only a part of the model."""
        return self.plan is not None and self.plan.fragment_span != (0, self.run.fragments)

    @functools.cached_property
    def device(self) -> torch.device:
        """The device that computes. Asking for it initializes a GPU."""
        began = time.monotonic()
        device, reason, self.config = choose_checked_device(self.config, self.home.path, self.bus.emit)
        self._check("device", f"{device}: {reason}", began)
        return device

    @functools.cached_property
    def _device_name(self) -> str:
        return device_name(self.device)[:MAX_DEVICE_CHARS]

    def tensors(self, fragment: int) -> Mapping[str, torch.Tensor]:
        """Return the tensors of a fragment that are in memory."""
        return self.role.tensors(fragment)

    # -- Join ---------------------------------------------------------------------------------------------------------

    def _choose_run(self) -> RunChoice:
        last_run = self.home.last_run_id
        may_be_complete = last_run is not None and self.home.run_store(last_run).result.exists()
        # A peer that only serves a stored result leaves the GPU untouched.
        device = self.device if self.config.new_swarm or not may_be_complete else CPU
        peer_id = self.network.peer_id
        choice = choose_run(
            self.config, self.home, device, peer_id=peer_id, emit=self.bus.emit, callbacks=self.callbacks
        )
        if choice.run is not None:
            for callback in self.callbacks:
                callback.before_connect(self, choice.run)
            if self.config.role == "rendezvous" and is_needed_owner(choice.run, peer_id):
                self.collects = True
                stays = self.config.stay or self.config.until_tokens is None  # Every rendezvous peer does.
                self.config = dataclasses.replace(self.config, stay=stays)
        self.role = Joining(choice.plan)
        return choice

    def _check_run(self) -> None:
        super()._check_run()
        if self.run.loop is not None and self.keeps_weights:
            raise own_loop_error(self.run.run_id)

    def _load(self, choice: RunChoice) -> None:
        apply_consent(self.config, self.entry.store, self.entry.files)
        if not self.keeps_weights:
            self.role = Connecting()
        elif not self.needs_model() and self._resume_result() and not self.config.stay:
            self.role = ServingResult()
        else:  # A complete peer that stays loads the base model and the text too, since newcomers need them.
            self._load_model(choice, self.device)

    def needs_model(self) -> bool:
        """Return whether a feature needs the model in memory, although the run may be complete."""
        return any(callback.needs_model(self) for callback in self.callbacks)

    def _load_model(self, choice: RunChoice, device: torch.device) -> None:
        self.reward = post_training.prepare_reward(self.run, self.config, self.entry.store, device)
        if objective := post_training.describe_objective(self.run):
            self.bus.emit(Check("learns", objective, 0.0))
        text = self._prepare_text()
        builder = PartBuilder(self.config, self.entry, self.network, self.home, self.bus)
        plan = self._plan(builder, choice, device)
        if plan is None:
            self._provide(Collecting(), builder)
            if self.phase is PeerPhase.JOINING:
                self._begin_collecting()
        else:
            self.role = Joining(plan)
            self._reporter.was_idle = builder.is_idle
            text.cut_tokens = builder.cut_tokens
            plan, held = builder.build(plan, choice.held, device)
            self.blocks = [fragment.blocks for fragment in held.all_fragments]
            holding = Holding(plan, tensors_by_fragment(held))
            self._provide(holding, builder)
            if self.phase is PeerPhase.JOINING:
                self._restore_state(holding, held, builder, text)
        if self.config.new_swarm:
            self.try_checkpoint()  # Initial weights that came from a folder are on no other disk yet.
        elif self.is_stage:
            self._keep_initial_stage()

    def _prepare_text(self) -> PeerText:
        source = TextSource(self)
        for callback in self.callbacks:
            source = callback.prepare_text(self) or source
        self.text = PeerText(self, source)
        source.join()
        return self.text

    def _plan(self, builder: PartBuilder, choice: RunChoice, device: torch.device) -> HoldingPlan | None:
        """Return which part of the model this peer will hold, or None if it only collects the result."""
        if self.collects:
            return None
        self.role = Planning(builder)
        try:
            return builder.plan(choice, device)
        except DoesNotFit as error:
            if not (self.run.has_common_text and is_needed_owner(self.run, self.network.peer_id)):
                raise
            self.collects = True
            self.bus.warn(f"{error.what} into this machine's memory, so only your friends will train it")
            return None

    def _provide(self, role: Providing, builder: PartBuilder) -> None:
        """Take this role, and give the run's base model to newcomers from now on."""
        self.role = role
        entry = self.entry
        objects = ModelObjectSource(
            self.run, self.tensors, base=entry.base_folder, store=entry.store, cache=builder.base_cache
        )
        entry.server.share(MODEL, objects)
        if self.run.shares_base and self.run.model.source is None:
            self._bases = SpareBases(entry, self.network, self.home.path, objects, self.status)

    def _begin_collecting(self) -> None:
        fragments = fragments_of(self.run, build_skeleton(self.run))
        collector = self.network.run(Collector.create(self.context(MINIMAL_RETENTION), fragments, self.entry.store))
        collector.restore()
        self._collector = collector
        self.blocks = [fragment.blocks for fragment in fragments]
        self._install(collector.averager)
        self.bus.emit(Check("state", "this peer trains nothing: it serves the run, and collects its result", 0.0))
        for callback in self.callbacks:
            callback.on_restore(self)
        if file_sources(self.run) and not self.run.text_digest:
            self.bus.warn("nobody trains on your text, since it is not shared: --share-text would share it")

    def _restore_state(self, role: Holding, held: HeldModel, builder: PartBuilder, text: PeerText) -> None:
        """Bring the part of the model to the swarm's newest state, and the text to where this peer was."""
        run = self.run
        plan = role.plan
        memory_mode = plan.planner.memory_mode
        weights = LocalWeights(
            held.all_fragments,
            dict(held.model.named_parameters()),
            held.states,
            matches_start(run, held),
            spares_fit=plan.spares_fit,
            saved=builder.saved,
            initial_model=RunStart(run, held.all_fragments),
        )
        builder.saved = None
        for callback in self.callbacks:
            callback.before_restore(self)
        position = self.restore(
            weights, spare_disk=text.source.spare_disk(), retention=memory_mode.retention, text=text
        )
        text.resume_at(position, longest_row=plan.longest_row, is_stage=self.is_stage)
        for callback in self.callbacks:
            callback.on_restore(self)
        precision = PrecisionCheck(
            run, memory_mode, self.device, bus=self.bus, has_room_for_float16=plan.has_room_for_float16
        )
        precision.check_first_stage(held.stage, self.entry.base_folder)
        self.role = CaughtUp(dataclasses.replace(plan, precision=precision), role.held_tensors, held, builder)
        if held.fragments[0].index == 0:
            text.open()  # A mistake in the run's data should end the join.

    def _keep_initial_stage(self) -> None:
        """Save a stage's untrained weights, to which the run returns if its default rate does harm."""
        if self.run.train.default_rate is not None and not self.swarm_tokens():
            self.try_checkpoint()

    # -- Train --------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Take part in rounds, and begin to train. A peer without a model only takes part."""
        self.start_averaging()
        self.start_training()

    def start_training(self) -> None:
        """Start the training thread, and the tasks that watch it. Call `start_averaging` first."""
        began = time.monotonic()
        averager = self.averager
        schedule = self.schedule
        text = self.text
        if averager is not None and schedule is not None and text is not None:
            for callback in self.callbacks:
                callback.before_train(self)
            if self._bases is not None:
                self.run_while_training(self._bases.keep_forever(averager))
            if not self.run.averaging.method.is_exact:
                self._recovery = LossRecovery(averager, schedule, self.entry.folder, text.own_key())
            if isinstance(self.role, CaughtUp):
                self._start_trainer(self.role, averager, schedule, text)
        self._check("training", f'you are "{self.name}"; stop with Ctrl+C (it saves its work first)', began)
        for callback in self.callbacks:
            callback.on_train_begin(self)

    def run_while_training(self, task: Coroutine[Any, Any, None]) -> None:
        """Run a task on the network's event loop, and cancel it when the training stops."""
        self._training_tasks.append(self.network.submit(task))

    def _start_trainer(self, role: CaughtUp, averager: Averager, schedule: TrainingSchedule, text: PeerText) -> None:
        trainer = self._build_trainer(role, averager, schedule, text)
        mover = None
        if trainer.is_whole_model:
            self.role = Training(role.plan, role.held_tensors, mover=None)
        else:
            mover = role.builder.build_mover(averager, trainer, role.held, role.plan, text, self._bases)
            mover.on_loaded = self._keep_initial_stage
            mover.text_share = self._sole_share
            self.role = Training(role.plan, {}, mover)
        self._device_watch = DeviceWatch(averager, self.device, weights=self.config.weights, home=self.home.path)
        self._begin_training(trainer)
        trainer.start()
        # Other peers would otherwise learn only from the next heartbeat that this one serves.
        self.network.submit(self.network.directory.exchange_all_statuses())
        if mover is not None:
            self.run_while_training(mover.run_forever())

    def _build_trainer(self, role: CaughtUp, averager: Averager, schedule: TrainingSchedule, text: PeerText) -> Trainer:
        base = self.entry.base_folder
        sampler = post_training.sampler_of(self.run, self.reward, base, self.bus.emit, self.swarm_tokens)
        if sampler is not None:
            sampler.longest_row = role.plan.longest_row
        may_compile = self.config.compile or not self.config.no_compile
        return Trainer(
            role.held,
            role.plan,
            averager,
            schedule,
            self.network,
            self.boundary,
            device=self.device,
            stream=text.open() if role.held.fragments[0].index == 0 else None,
            sampler=sampler,
            cache_home=self.home.path if may_compile else None,
            listener=self,
        )

    def on_step(self, loss: float, tokens: int) -> None:
        assert self.text is not None
        self.text.on_step(tokens)
        if self._recovery is not None:
            self._recovery.on_loss(loss)
        for callback in self.callbacks:
            callback.on_step(loss, tokens)

    def _sole_share(self) -> float:
        return sum(callback.sole_share() for callback in self.callbacks)

    def on_skipped_step(self) -> None:
        if self._recovery is not None:
            self._recovery.on_loss(math.inf)

    def on_stage_loss(self, loss: float) -> None:
        if self._recovery is not None:
            self._recovery.on_pipeline_loss(loss)

    def set_limits(self, config: PeerConfig) -> None:
        """Apply the upload and thread limits of this config, and note its hours."""
        if config.threads != self.config.threads:  # Each thread has its own number, so the training thread sets it.
            self.boundary.submit(lambda: torch.set_num_threads(config.threads or self._all_threads))
        if config.max_upload != self.config.max_upload:
            self.network.endpoint.limit_upload(config.max_upload or math.inf)
        self.config = dataclasses.replace(
            self.config, threads=config.threads, max_upload=config.max_upload, hours=config.hours
        )

    async def _tick(self) -> None:
        if self._recovery is not None and self.phase is PeerPhase.ACTIVE:
            self._recovery.poll(time.monotonic())
        if self._device_watch is not None and self.phase is PeerPhase.ACTIVE:
            self._device_watch.poll()
        await super()._tick()
        if self.text is not None and isinstance(self.role, Training):
            for callback in self.callbacks:
                callback.on_tick(self)
            self.text.report_changes()

    def _writes_checkpoints(self) -> bool:
        return isinstance(self.role, FollowingRounds)

    # -- Status -------------------------------------------------------------------------------------------------------

    def _more_status(self) -> dict[str, Any]:
        role = self.role
        span = role.span()
        fields: dict[str, Any] = {"target": span}
        if self.trainer is not None:
            fields = {
                **role.placement(),
                "speed": self.trainer.speed,
                "pieces": self.trainer.piece_limits,
                "device": self._device_name,
                "time_shares": self.trainer.time_shares if self._is_training() else None,
            }
        if self._is_training():
            fields["serving"] = span
        elif self.handover is not None and self.handover.answerer is not None:
            fields["serving"] = self.handover.answerer.span
        if self._bases is not None:
            fields["bases"] = self._bases.copies
        if self._recovery is not None:
            fields["health"] = self._recovery.health
        fields["text"] = self._text_status()
        for callback in self.callbacks:
            fields |= callback.status_fields(self)
        return fields

    def _text_status(self) -> TextStatus | None:
        status = None if self.text is None else self.text.status()
        averager = self.averager
        if status is not None and averager is not None and not averager.gate.may_serve():
            return status.model_copy(update={"readings": {}})  # Others then read the rows that it has claimed.
        return status

    def diagnostics(self) -> dict[str, Any]:
        store = self.entry.store
        found = super().diagnostics()
        found |= {"text_through_stages": allows_stages(store), "use_hub_login": store.hub_login.exists()}
        for callback in self.callbacks:
            found |= callback.diagnostics(self)
        return found

    # -- Leave --------------------------------------------------------------------------------------------------------

    def leave_reason(self) -> str | None:
        """Return the goal that this peer has reached, or None while it should go on.

        Raises:
            SwarmError: Training has failed, or the peer cannot go on for a reason of `BaseParticipant`.
        """
        if self.trainer is not None and self.trainer.error is not None:
            error = self.trainer.error
            if isinstance(error, RewardError):  # The weights are sound, so they go into a last round.
                self.leave()
                raise error
            if isinstance(error, ConfigError):  # Starting again would not help.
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

    def leave(self, *, is_pausing: bool = False) -> None:
        super().leave(is_pausing=is_pausing)
        if self._bases is not None and not (is_pausing or self.is_complete() or leave.is_cut_off(self.network)):
            self.network.run(leave.hand_over_base(self._bases, self.status, self.network.directory, self.bus.emit))
        if self._collector is not None and self.averager is self._collector.averager:
            try:
                self._collector.write_checkpoint()
            except (HomeError, OSError) as error:
                self.bus.warn(f"no checkpoint was written, but exports find the model: {one_line(error)}")
        for callback in self.callbacks:
            callback.on_leave(self)

    def keep_serving(self) -> None:
        """Go on serving after the end of the run. With `--stay`, also answer questions with the model."""
        super().keep_serving()
        if not (self.config.stay and self.handover is not None and isinstance(self.role, Holding)):
            return
        if self.trainer is not None:
            compute = self.trainer.serving.compute
        else:
            compute = compute_for_answers(self.role.plan, self.role.tensors, self.device)
        self.handover.answer_with(Answerer(self.run, compute, self.network))

    def close(self) -> None:
        try:
            for callback in reversed(self.callbacks):
                callback.close(self)
        finally:
            super().close()

    def _stop_training(self) -> None:
        for task in self._training_tasks:
            task.cancel()
        if self.text is not None:
            self.text.close()  # The training thread may be waiting for text.
        if self.trainer is not None:
            self.trainer.stop()
