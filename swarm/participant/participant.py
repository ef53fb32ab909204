"""The lifecycle of one peer in a swarm.

    join    choose a run, enter the swarm, meet its peers, build this peer's part of the model, restore its state
    start   answer other peers, take part in rounds, and train, until told to finish or the run is complete
    leave   the last contribution goes into a round, others get what they lack, a checkpoint is written
    retire  after a complete run, agree on its result with the other peers and serve it from disk (result/)

Failures raise SwarmError. `close` releases everything from any state.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import functools
import logging
import math
import statistics
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.commits.context import Context
from swarm.averaging.state.credit import Credit
from swarm.averaging.state.rules import rules_of
from swarm.averaging.sync.tips import attested_tokens
from swarm.config import PeerConfig, RunConfig
from swarm.data.rewards.reward import RewardError, RewardSource
from swarm.errors import NetworkError, SwarmError
from swarm.events import Activity, Bus, Check, Warning
from swarm.host.device import available_bytes
from swarm.host.home import Home
from swarm.host.retention import FULL_RETENTION, Retention
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.records import Status
from swarm.participant import leave, post_training
from swarm.participant.access_file import save_changes
from swarm.participant.alone import AloneWarning
from swarm.participant.amendment_keeper import AmendmentKeeper
from swarm.participant.arrive import Meeting, SwarmEntry, enter_swarm
from swarm.participant.assemble import PartBuilder, set_up_training
from swarm.participant.contributor_book import ContributorBook
from swarm.participant.join_line import JoinLine
from swarm.participant.own_status import OwnStatus, PeerPhase, outdated_model_warning
from swarm.participant.peer_text import PeerText
from swarm.participant.presence import Presence
from swarm.participant.recovery import Recovery
from swarm.participant.report import ProgressReporter
from swarm.participant.restore import restore_state
from swarm.participant.result.handover import Handover
from swarm.participant.result.retirement import Retirement
from swarm.participant.run_choice import RunChoice, choose_run, noted_folder
from swarm.participant.text.text_origin import sharing_checks
from swarm.participant.text.training_text import LazyText
from swarm.train.holding.device_check import choose_checked_device
from swarm.train.holding.held_model import CPU, HeldModel
from swarm.train.holding.model_sharing import HeldTensors, ModelSender, tensors_of
from swarm.train.holding.planner import HoldingPlan
from swarm.train.loop.boundary import Boundary
from swarm.train.loop.trainer import Trainer
from swarm.train.optim.optimizers import OptimizerSet
from swarm.train.storage.autosave import Autosave
from swarm.train.storage.paused import PausedState
from swarm.train.storage.result_file import RESULT_FILE
from swarm.units import format_bytes

PROGRESS_S = 1.0

log = logging.getLogger(__name__)


class Participant:
    def __init__(
        self,
        config: PeerConfig,
        home: Home,
        bus: Bus,
        *,
        on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        """`on_step(loss, tokens)` is called on the training thread, after each step on this peer's own text."""
        self.config, self.home, self.bus = config, home, bus
        self.keypair = Keypair(home.key_bytes())
        self.network = Network(
            self.keypair,
            max_upload=config.max_upload or math.inf,
            memory_bytes=min(available_bytes(), config.max_memory or math.inf),
        )
        self.name = home.remembered_name(config.name) or friendly_name(self.keypair.peer_id)
        self.alive_statuses: dict[str, Status] = {}
        """Statuses of this peer and all other live peers, at most a second old"""
        self._status = OwnStatus(self.name, config.role)
        self.entry: SwarmEntry
        self._reporter: ProgressReporter
        self._contributors: ContributorBook | None = None
        self._held: HeldModel | None = None
        """the part of the model that was built, until training starts: then its memory belongs to the trainer"""
        self.tensors: HeldTensors = lambda index: {}
        self.blocks: list[tuple[int, int]] = []
        """[first, end) of each fragment of the run; none at a rendezvous peer"""
        self._join_line: JoinLine | None = None
        self._all_threads = torch.get_num_threads()
        self._builder: PartBuilder | None = None
        self._peer_text: PeerText | None = None
        self._text: LazyText | None = None
        self._on_step = on_step
        self._moving: concurrent.futures.Future[None] | None = None
        self._boundary = Boundary()
        self._amendments: AmendmentKeeper | None = None
        self._recovery: Recovery | None = None
        self._saving = Autosave(bus.emit)
        self._paused: PausedState | None = None
        self._optimizers: OptimizerSet | None = None
        self._alone = AloneWarning(bus.emit)
        self._closing = threading.Lock()
        self.reward: RewardSource | None = None
        self.retirement: Retirement | None = None
        """None at a rendezvous peer"""

    @property
    def run(self) -> RunConfig:
        """Known once the peer has joined."""
        return self.entry.run

    @property
    def averager(self) -> Averager | None:
        """None for a rendezvous peer."""
        return self._status.averager

    @property
    def trainer(self) -> Trainer | None:
        """None before training starts."""
        return self._status.trainer

    @property
    def plan(self) -> HoldingPlan | None:
        """None for a rendezvous peer."""
        return self._status.plan

    @property
    def handover(self) -> Handover | None:
        """None until the peer has retired, or has joined with a stored result."""
        return self.retirement.handover if self.retirement is not None else None

    @property
    def has_model(self) -> bool:
        return self._builder is not None

    # -- join -------------------------------------------------------------------------------------------------------

    def join(self, *, on_run: Callable[[Path], None] = lambda folder: None, waits: bool = False) -> None:
        """Connect to the swarm and obtain its state. `on_run` gets the run's folder as soon as the run is known.
        `waits`: a newcomer waits for its initial peers without a timeout. Raises SwarmError; then call `close`."""
        network, choose_device = self.network, functools.cache(self._choose_device)
        last_run = self.home.last_run_id
        may_be_complete = last_run is not None and (self.home.run_folder(last_run) / RESULT_FILE).is_file()
        device = choose_device() if self.config.new_swarm or not may_be_complete else CPU  # a GPU stays untouched
        config, began = self.config, time.monotonic()
        choice = choose_run(config, self.home, device, peer_id=network.peer_id, emit=self.bus.emit)
        if choice.run is not None:  # before any other peer can connect
            for check in sharing_checks(choice.run, self.home.run_folder(choice.run.run_id)):
                self.bus.emit(check)
        self._status.plan = choice.plan if config.role == "trainer" else None
        entry = self.entry = enter_swarm(config, self.home, network, choice, waits=waits, emit=self.bus.emit)
        on_run(entry.folder)
        entry.connection.open_port(lambda text: self.bus.emit(Check("router", text, 0.0)))
        meeting = network.run(entry.connection.meet_peers(entry.run, self.status, entry.trusted))
        self._check_network(meeting, began)
        self._contributors = ContributorBook(entry.folder, network, entry.run.fragments)

        if config.role == "trainer":
            self.retirement = Retirement(entry, network, self._status, spare_disk=config.spare_disk)
            self.retirement.resume(self._context(FULL_RETENTION), self._follow_amendments)
            if self.handover is None or config.stay:  # newcomers need the base model and the text from a peer
                self._load_model(choice, choose_device())
        was_idle = self._builder is not None and self._builder.is_idle
        self._reporter = ProgressReporter(entry.run, self.blocks, was_idle=was_idle)
        network.submit(self._background())

    def _choose_device(self) -> torch.device:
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
            self._status.shared_text = text.shared
            text.shared.join()
        self._builder = PartBuilder(config, entry, network, self._status, self.home, self.bus.emit)
        plan, self._held = self._builder.build(choice, device)
        self.tensors, self.blocks = tensors_of(self._held), [one.blocks for one in self._held.all_fragments]
        ModelSender(
            entry.run,
            network.endpoint,
            lambda index: self.tensors(index),
            base=entry.base_folder,
            run_folder=entry.folder,
            cache=self._builder.base_cache,
        )
        if self.handover is None:
            self._restore_state(plan, self._held, text)
        if config.new_swarm:
            self.write_checkpoint()  # initial weights that came from a folder are on no other disk yet

    def _check_network(self, meeting: Meeting, began: float) -> None:
        max_upload, others = self.config.max_upload, meeting.num_others
        limit = f"; sends {format_bytes(max_upload)}/s at most" if max_upload else ""
        text = f"run {self.run.run_id}, {others} other peer{'' if others == 1 else 's'}{limit}"
        self._check("network", text, began)
        self._check("reachable", meeting.reachability.text, time.monotonic() - meeting.reachability_s)

    def _restore_state(self, plan: HoldingPlan, held: HeldModel, text: PeerText) -> None:
        """Bring the part of the model to the swarm's newest state, and the text to where this peer was."""
        began, network, entry = time.monotonic(), self.network, self.entry
        context = self._context(plan.planner.memory_mode.retention)
        disk = self.config.spare_disk if text.shared is None else text.shared.spare_disk()
        restored = restore_state(held, context, network, entry.folder, spare_disk=disk, spares_fit=plan.spares_fit)
        self._status.averager, self._paused = restored.averager, restored.paused
        self._check("state", restored.summary, began)
        self._follow_amendments(restored.averager)
        if text.shared is not None:
            text.shared.follow_additions(restored.averager)
        is_whole = plan.fragment_span == (0, entry.run.fragments)
        self._text = LazyText(lambda: text.open(restored.stream_position, is_whole_model=is_whole))
        if held.fragments[0].index == 0:
            self._text.open()  # now, so that a mistake in the run's data ends the join

    def _context(self, retention: Retention) -> Context:
        return Context(
            self.run,
            self.keypair,
            self.network.endpoint,
            self.network.directory,
            self._boundary,
            self.bus.emit,
            retention=retention,
            trusted=self.entry.trusted,
        )

    def _follow_amendments(self, averager: Averager) -> None:
        self._amendments = AmendmentKeeper(self.entry.folder, averager)
        self.network.run(averager.amendment_exchange.ask_some())
        self.network.run(self._amendments.refresh())

    # -- train ------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Take part in the swarm and begin to train (a rendezvous peer only takes part)."""
        self.start_averaging()
        self.start_training()

    def start_averaging(self) -> None:
        """Start answering other peers and opening rounds, and print the join line."""
        network = self.network
        if self._paused is not None:
            self._paused.mark_used()
        if self.averager is not None and self.handover is None:
            network.run(self._start_averager(self.averager))
        line = JoinLine(self.entry, network, self.home, self.bus.emit)
        line.tell()
        self._join_line = line

    async def _start_averager(self, averager: Averager) -> None:
        averager.start()
        await self.network.directory.exchange_all_statuses()

    def start_training(self) -> None:
        began, status = time.monotonic(), self._status
        if status.averager is not None:
            assert self._held is not None and status.plan is not None and self._text is not None and self._builder
            setup = set_up_training(
                self.run,
                self._held,
                status.plan,
                status.averager,
                self.network,
                self._boundary,
                text=self._text,
                may_move=self.config.fragment_span is None and not self.run.averaging.method.is_lockstep,
                sampler=post_training.sampler_of(
                    self.run, self.reward, self.entry.base_folder, self.bus.emit, self.swarm_tokens
                ),
                may_read_text=self.entry.files.problem() is None,
                on_step=self._stepped,
                fetch_base=self._builder.fetch_base,
                emit=self.bus.emit,
            )
            status.trainer, status.mover, self.tensors = setup.trainer, setup.mover, setup.tensors
            self._optimizers = setup.optimizers
            if self._paused is not None:
                self._paused.resume_optimizers(setup.optimizers.by_fragment())
            if setup.mover is None and rules_of(self.run).allows_rollback:
                self._recovery = Recovery(status.averager, self.entry.folder)
                setup.trainer.on_skipped_step = functools.partial(self._recovery.on_loss, math.inf)
            if self.entry.mailbox is None or not self.entry.mailbox.is_working:
                self._alone.begin(status.averager, self.network.directory.alive().values())
            setup.trainer.start()
            if status.shared_text is not None:
                status.shared_text.start()
            # now, because other peers would learn only from the next heartbeat that this one serves
            self.network.submit(self.network.directory.exchange_all_statuses())
            self._held = None
            if setup.mover is not None:
                self._moving = self.network.submit(setup.mover.run_forever())
        stop = "stop with Ctrl+C (it finishes the round first)"
        self._check("training", f'you are "{self.name}"; {stop}', began)

    def _stepped(self, loss: float, tokens: int) -> None:
        assert self._peer_text is not None
        self._peer_text.on_step(tokens)
        if self._recovery is not None:
            self._recovery.on_loss(loss)
        self._on_step(loss, tokens)

    def leave_reason(self) -> str | None:
        """Why it is time to leave, or None. Raises SwarmError where training or libp2p's daemon has ended."""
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
        if not self.network.daemon_alive():
            raise NetworkError(
                "the libp2p daemon has exited", why="something killed p2pd", do="start again: the same command resumes"
            )
        is_alone = not self.network.directory.alive()
        if reason := self.network.membership.reason_to_leave(self.network.peer_id, is_alone=is_alone):
            raise join.not_admitted(reason)
        tokens = self.swarm_tokens()
        if self.config.until_tokens is not None and tokens >= self.config.until_tokens:
            return f"the swarm has trained {tokens} tokens"
        if self.averager is not None and self.averager.is_complete():
            how = "was stopped by its owner" if self.averager.changes().is_stopped else "is complete"
            return f"the run {how}: {tokens} tokens"
        return None

    def is_complete(self) -> bool:
        """Whether the run has all its tokens, or was stopped. Never for a rendezvous peer, which stays."""
        return self.averager is not None and self.averager.is_complete()

    def set_limits(self, config: PeerConfig) -> None:
        """Apply the upload and thread limits of this config."""

        async def set_threads() -> None:
            await self._boundary(lambda: torch.set_num_threads(config.threads or self._all_threads))

        if config.threads != self.config.threads:
            self.network.submit(set_threads())  # each thread has its own number, so the training thread sets it
        if config.max_upload != self.config.max_upload:
            self.network.endpoint.limit_upload(config.max_upload or math.inf)
        self.config = dataclasses.replace(self.config, threads=config.threads, max_upload=config.max_upload)

    def diagnostics(self) -> dict[str, Any]:
        """Diagnostics for the user's commands that are not in any event. Any thread may call it."""
        skews_s = list(self.network.endpoint.skews_s.values())
        return {
            "reach": self.entry.connection.reachability.reach,
            "data": noted_folder(self.entry.folder),
            "clock_skew_s": statistics.median(skews_s) if skews_s else None,
        }

    def swarm_tokens(self) -> int:
        """Tokens that the whole swarm has trained, as far as this peer knows."""
        if self.averager is not None:
            return self.averager.swarm_tokens()
        return min(attested_tokens(self.network.directory.alive().values()).values(), default=0)

    def contributors(self) -> tuple[Credit, Mapping[str, str]]:
        """Who has trained how much of the model, and the names that they chose, by peer id. Any thread may call it."""
        if self._contributors is None:
            return {}, {}
        return self._contributors.poll(self.averager, self.alive_statuses)

    def status(self) -> Status:
        """The status that this peer sends to others."""
        return self._status.current(self.entry)

    async def _background(self) -> None:
        """Progress once a second, a checkpoint once a minute, the run config before it expires."""
        loop, presence = asyncio.get_running_loop(), Presence(self.entry, self.network, self.bus.emit)
        while True:
            await asyncio.sleep(PROGRESS_S)
            try:
                await self._steer(loop.time())
                self._emit_progress()
                if self._peer_text is not None and self.trainer is not None:
                    self._peer_text.report_changes()
            except Exception:  # the checkpoints below matter more than a line on the screen
                log.exception("cannot apply the owner's changes or report progress")
            if self._contributors is not None:
                self._contributors.note_names(self.alive_statuses)
                self.network.submit(self._contributors.refresh(self.averager))
            await presence.refresh(self._join_line if self._status.phase is PeerPhase.ACTIVE else None)
            if self._saving.is_due(self.averager) and self._status.phase is PeerPhase.ACTIVE:
                await asyncio.to_thread(self.write_checkpoint)

    async def _steer(self, now: float) -> None:
        if self._recovery is not None and self.averager is not None and self._status.phase is PeerPhase.ACTIVE:
            self._recovery.poll(now)
        if self._amendments is not None:
            await self._amendments.refresh()

    def _emit_progress(self) -> None:
        others = self.network.directory.alive()
        self.alive_statuses = {self.keypair.peer_id: self.status(), **others}
        self._alone.update(others.values())
        for event in self._reporter.events(
            self._status,
            self.alive_statuses,
            others,
            self.network.endpoint,
            swarm_tokens=self.swarm_tokens(),
            optimizers=self._optimizers,
        ):
            self.bus.emit(event)

    def write_checkpoint(self) -> str | None:
        """Save the global state as it is now. Returns the reason if that fails, as on a full disk."""
        if self._contributors is not None:
            self._contributors.save(self.averager, self.alive_statuses)
        if self.averager is None or self._text is None or self.handover is not None:
            return None
        return self._saving.write(
            self.entry.folder / "checkpoints", self.averager, self._text.position, num_fragments=self.run.fragments
        )

    # -- leave ------------------------------------------------------------------------------------------------------

    def leave(self) -> None:
        """Finish: the last contribution goes into a round, others get what they lack, a checkpoint is written."""
        self._status.phase = PeerPhase.LEAVING
        self.bus.emit(Activity("leaving", "after its last round"))
        self._stop_moving()
        if self.trainer is not None:
            self.network.run(leave.notify_alive_peers(self.network.directory))  # they send microbatches to others now
            self._stop_training(self.trainer)
            self._status.phase = PeerPhase.STOPPED
        if self.averager is not None:
            self.averager.leaving = True
            lost = self.network.run(leave.hand_over(self.averager, self.network.directory))
            if self._amendments is not None:
                self.network.run(self._amendments.refresh())
            if lost:
                late = f"{lost} tokens of this peer were not averaged within {leave.FINAL_ROUND_S:.0f} s"
                self.bus.emit(Warning(f"{late}; they are kept for its next start" if self._will_resume() else late))
            if warning := outdated_model_warning(self.averager):
                self.bus.emit(warning)
            self.write_checkpoint()
        if self._status.shared_text is not None and not self.is_complete():
            self._status.shared_text.warn_before_leaving()
        with contextlib.suppress(Exception):
            self._emit_progress()

    def close(self) -> None:
        """End everything, from any state; nothing is left behind. Safe to call twice."""
        with self._closing:
            self._stop_moving()
            if self.trainer is not None:
                self._stop_training(self.trainer)
                self.write_checkpoint()  # after an error this is what resumes; after `leave` there is nothing new
            if self.averager is not None:
                with contextlib.suppress(Exception):
                    self.network.run(self.averager.stop(), timeout_s=10)
                self._save_for_next_start(self.averager)
                self._status.averager = None
            if self._text is not None:
                self._text.close()
            if self._status.shared_text is not None:
                self._status.shared_text.close()
            self.network.stop()
            if hasattr(self, "entry"):
                save_changes(self.entry.folder, self.network.membership)

    def _will_resume(self) -> bool:
        """Whether this peer has stopped training in good order, in a run that continues."""
        is_clean = self._status.phase is PeerPhase.STOPPED and self.trainer is not None and self.trainer.error is None
        return is_clean and self._paused is not None and not self.is_complete()

    def _save_for_next_start(self, averager: Averager) -> None:
        """Save drift and inner optimizers. Rounds must have stopped, so that no more contributions are sent."""
        if self._will_resume() and self._paused and self._optimizers and self._text:
            self.write_checkpoint()  # a commit may have arrived since the last one
            self._paused.save(averager.ledgers(), self._optimizers.by_fragment(), self._text.position())

    def _stop_training(self, trainer: Trainer) -> None:
        if self._text is not None:
            self._text.close()  # the training thread may be waiting for text
        trainer.stop()

    def _stop_moving(self) -> None:
        if self._moving is not None:
            self._moving.cancel()
            self._moving = None

    def _check(self, name: str, text: str, began: float) -> None:
        self.bus.emit(Check(name, text, round(time.monotonic() - began, 1)))
