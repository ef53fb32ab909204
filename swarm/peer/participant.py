"""A member of a swarm, whatever it trains: it joins, reports its status, writes checkpoints and leaves.

    join             choose the run, meet its peers, and bring the working weights to the swarm's newest state
    start_averaging  answer other peers, and take part in rounds
    stop_and_save    stop training, and write the weights, the optimizer and the work that is in no round yet
    leave            that work goes into a last round, others get what they lack, and the outcome is saved
    retire           after a complete run, propose a result and serve it from disk (result/)

Subclasses add the model and the training. Failures raise SwarmError, and `close` releases everything from any state.
"""

import asyncio
import contextlib
import logging
import math
import statistics
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from swarm.averaging.averager import Averager
from swarm.averaging.catch_up.tips import attested_tokens
from swarm.averaging.context import RoundContext
from swarm.averaging.gate import Reason
from swarm.averaging.run_view import RunView
from swarm.averaging.state.credit import Credit
from swarm.averaging.state.layout import fragment_layout
from swarm.averaging.state.roster import is_owner
from swarm.averaging.state.vectors import SMALL_VALUES
from swarm.checkpoint.amendment_file import save_if_newer
from swarm.checkpoint.autosave import Autosave
from swarm.checkpoint.saver import Saver
from swarm.codec.compiled import use_kernels
from swarm.config import PeerConfig
from swarm.errors import ConfigError, HomeError, StateError, SwarmError
from swarm.events import Activity, Bus, Check, Warning
from swarm.home.home import Home
from swarm.home.unwritten import RecordWatch
from swarm.host import operations
from swarm.host.hardware.averaging_memory import FEWEST_KERNEL_VALUES
from swarm.host.hardware.device import available_bytes
from swarm.host.hardware.retention import FULL_RETENTION, Retention
from swarm.model.specs import FragmentSpec
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.network.progress_exchange import serve_progress
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.records import Status
from swarm.peer import leave, succession
from swarm.peer.health.amendment_keeper import AmendmentKeeper
from swarm.peer.invitations.access_file import save_changes
from swarm.peer.invitations.join_command import JoinCommand
from swarm.peer.join.arrive import enter_swarm
from swarm.peer.join.company_keeper import CompanyKeeper
from swarm.peer.join.plugin_check import check_plugins
from swarm.peer.join.restore import LocalWeights, restore_state
from swarm.peer.join.run_folder import RunChoice, noted_folder
from swarm.peer.phase import PeerPhase
from swarm.peer.reports.contributor_book import ContributorBook
from swarm.peer.reports.late_members import LateMemberWarning
from swarm.peer.reports.report import ProgressReporter, outdated_model_warning
from swarm.peer.reports.status_fields import round_fields, state_fields
from swarm.peer.result.handover import Handover
from swarm.peer.result.result_server import ResultServer
from swarm.peer.result.retirement import Retirement
from swarm.train.boundary import Boundary
from swarm.train.meter import TrainingMeter
from swarm.train.schedule import TrainingSchedule
from swarm.units import format_bytes
from swarm.version import VERSION

PROGRESS_S, REACHABILITY_CHECK_S = 1.0, 15.0
MAX_OWN_MADDRS = 8
FULL_DISK_TEXT = "until a checkpoint can be written: free some disk space, or check the disk"

log = logging.getLogger(__name__)


class BaseParticipant(ABC):
    def __init__(
        self, config: PeerConfig, home: Home, bus: Bus, *, on_run: Callable[[Path], None], waits: bool = False
    ) -> None:
        """Prepare a peer's part in a run. `on_run` gets the run's folder as soon as the run is known. With `waits`, a
        newcomer waits for its initial peers without a timeout."""
        self.config = config
        self.home = home
        self.bus = bus
        self.boundary = Boundary()
        self._on_run = on_run
        self._waits = waits
        self._phase = PeerPhase.JOINING
        self.collects = False
        """Whether this is an owner that trains nothing, even while it joins or only serves a stored result"""
        self.is_pausing = False
        """Whether it leaves to free the computer, and so does not stay for other peers' downloads"""
        self.handover: Handover | None = None
        """Set from the phase AGREEING on"""
        self.averager: Averager | None = None
        """None at a rendezvous peer, and once the peer serves a result"""
        self.schedule: TrainingSchedule | None = None
        """It is None whenever `averager` is."""
        self._result_server: ResultServer | None = None
        self.trainer: TrainingMeter | None = None
        self.company: CompanyKeeper | None = None
        """None unless it has weights to train"""
        self.alive_statuses: dict[str, Status] = {}
        """Statuses of this peer and all other live peers, at most a second old"""
        self.blocks: list[tuple[int, int]] = []
        """[first, end) of each fragment, if the model is made of blocks"""
        self._amendments: AmendmentKeeper | None = None
        self._reporter = ProgressReporter(config.fragment_span)
        self._late_members = LateMemberWarning()
        self._records = RecordWatch(home.path)
        self._has_saved_last_round = False
        self._closing = threading.Lock()

    @property
    def phase(self) -> PeerPhase:
        """The participant's phase. Any thread may read it."""
        return self._phase

    @property
    def is_saved(self) -> bool:
        """Whether it has stopped training, and the end of its process would lose nothing."""
        return self._saver.is_saved

    @property
    def is_owner(self) -> bool:
        return is_owner(self.run, self.network.peer_id)

    def _advance(self, phase: PeerPhase) -> None:
        """Enter a phase, unless this peer is past it."""
        self._phase = max(self._phase, phase)

    # -- join -------------------------------------------------------------------------------------------------------

    def join(self) -> None:
        """Join the run, or raise and leave nothing behind. Call it once, before any other method."""
        config = self.config
        self.keypair = Keypair(self.home.key_bytes())
        self.name = self.home.remembered_name(config.name) or friendly_name(self.keypair.peer_id)
        memory_bytes = min(available_bytes(), config.max_memory or math.inf)
        self.network = Network(
            self.keypair, max_upload=config.max_upload or math.inf, memory_bytes=memory_bytes, emit=self.bus.emit
        )
        try:
            choice = self._choose_run()
            began = time.monotonic()
            self.entry = enter_swarm(
                self.config,
                self.home,
                self.network,
                choice,
                collects=self.collects,
                waits=self._waits,
                emit=self.bus.emit,
            )
        except BaseException:
            self.network.stop()
            self._advance(PeerPhase.CLOSED)
            raise
        self.run = self.entry.run
        self._saver = Saver(self.entry.store, self._data_position, Autosave(self.bus.emit))
        try:
            self._check_run()
            self._on_run(self.entry.folder)
            self._meet_peers(began)
            self._contributors = ContributorBook(self.entry.store, self.network, self.run.fragments)
            self._retirement = Retirement(
                self.run, self.entry.store, self.network, self._own_fragments(), config.spare_disk
            )
            self._retirement.listen()
            serve_progress(self.network.endpoint)
            self._join_command = JoinCommand(self.entry, self.network, self.home, self.bus.emit)
            self._load(choice)
        except BaseException as error:
            if isinstance(error, SwarmError):
                error.peers_have_left = self.entry.connection.is_deserted
            self.close()
            raise
        self._advance(PeerPhase.ACTIVE)
        self.network.submit(self._background())

    @abstractmethod
    def _choose_run(self) -> RunChoice:
        """Called before networking starts."""

    @abstractmethod
    def _load(self, choice: RunChoice) -> None:
        """Build the working weights, and `restore` them."""

    def _own_fragments(self) -> Sequence[FragmentSpec]:
        """The fragments of a model that the run config does not describe."""
        return ()

    def _resume_result(self) -> bool:
        """Serve the stored result instead of training. Returns False if there is none that still holds."""
        self.handover = self._retirement.resume(self.context(), self._install)
        if self.handover is None:
            self._result_server = None
            return False
        self._advance(PeerPhase.AGREEING)
        return True

    def _check_run(self) -> None:
        """Refuse a run before others hear of this peer, since they would wait for it after their next start."""
        if self.config.role != "rendezvous" or self.collects:
            check_plugins(self.run)
        if self.config.rebuild and self.run.access is not None and not self.is_owner:
            why = "the whole run would lose the training of those layers"
            raise ConfigError("only the run's owner can use --rebuild", why=why, do="leave it out, and ask the owner")

    def _meet_peers(self, began: float) -> None:
        network, entry, max_upload = self.network, self.entry, self.config.max_upload
        entry.connection.open_port(lambda text: self.bus.emit(Check("router", text, 0.0)))
        meeting = network.run(entry.connection.meet_peers(entry.run, self.status, entry.trusted))
        others = f"{meeting.num_others} other peer{'' if meeting.num_others == 1 else 's'}"
        limit = f"; sends {format_bytes(max_upload)}/s at most" if max_upload else ""
        self._check("network", f"run {self.run.run_id}, {others}{limit}", began)
        self._check("reachable", meeting.reachability.text, time.monotonic() - meeting.reachability_s)

    def restore(self, weights: LocalWeights, *, spare_disk: int | None, retention: Retention) -> dict[str, Any]:
        """Bring `weights` to the swarm's newest state. Returns the saved position in the training data."""
        began = time.monotonic()
        numels = [fragment_layout(fragment).numel for fragment in weights.fragments]
        if sum(numels) >= FEWEST_KERNEL_VALUES and (problem := use_kernels(self.home.path / "cache" / "kernels")):
            self.bus.emit(Warning(problem))
        context = self.context(retention, has_large_fragments=max(numels, default=0) > SMALL_VALUES)
        restored = restore_state(
            weights, context, self.network, self.entry.store, spare_disk=spare_disk, rebuilds=self.config.rebuild
        )
        autosave = Autosave(self.bus.emit, store=restored.averager.context.states, tokens=restored.saved_tokens)
        self._saver = Saver(self.entry.store, self._data_position, autosave, restored.paused)
        self._check("state", restored.summary, began)
        self._install(restored.averager)
        self.company = CompanyKeeper(
            restored.averager, self.entry, self.network, self._saver.autosave, lambda: self.phase >= PeerPhase.LEAVING
        )
        self.network.run(self.company.start(alone=self.config.alone))
        return restored.stream_position

    async def _at_boundary_in_thread[T](self, function: Callable[[], T]) -> T:
        """Without training, a function runs at once. For a large fragment, that would stall the event loop."""
        return await asyncio.wrap_future(await asyncio.to_thread(self.boundary.submit, function))

    def context(self, retention: Retention = FULL_RETENTION, *, has_large_fragments: bool = False) -> RoundContext:
        at_boundary = self._at_boundary_in_thread if has_large_fragments else self.boundary
        links, trusted = (self.network.endpoint, self.network.directory), self.entry.trusted
        return RoundContext(
            self.run, self.keypair, *links, at_boundary, self.bus.emit, retention, trusted, server=self.entry.server
        )

    @property
    def run_view(self) -> RunView | None:
        """What this peer shows of its run. None at a peer that has no weights. Any thread may read it."""
        averager = self.averager  # first, since it is removed after the server is installed
        return self._result_server or averager

    def _install(self, view: Averager | ResultServer) -> None:
        """Make this the peer's `run_view`, and bring it the owner's newest changes."""
        if isinstance(view, ResultServer):
            self._result_server = view
        else:
            self.schedule = TrainingSchedule(view)
            self.averager = view
        self._amendments = AmendmentKeeper(self.entry.store, view)
        self.network.run(view.amendment_exchange.ask_some())
        self.network.run(self._amendments.refresh())

    def start_averaging(self) -> None:
        """Start answering other peers and opening rounds, and emit the join command."""
        if self._saver.paused is not None:
            self._saver.paused.mark_used()
        if self.averager is not None and not self.averager.is_serving:
            self.network.run(self._start_averager(self.averager))
        self._join_command.announce()

    async def _start_averager(self, averager: Averager) -> None:
        averager.start()
        await self.network.directory.exchange_all_statuses()

    def _begin_training(self, trainer: TrainingMeter) -> None:
        assert self.averager is not None
        if self._saver.paused is not None:
            self._saver.paused.resume_optimizers(trainer.fragment_optimizers())
        self._contributors.note_names({self.keypair.peer_id: self.status()})  # a run can end before the next tick
        self.trainer = trainer
        self.boundary.begin_training()

    # -- status -----------------------------------------------------------------------------------------------------

    def status(self) -> Status:
        """The status that this peer sends to others."""
        averager, trainer, connection = self.averager, self.trainer, self.entry.connection
        fields: dict[str, Any] = {"rebuilds": self.config.rebuild}
        if (server := self._result_server) is not None:
            fields = state_fields(server) | {"duty": server.duty}
        elif averager is not None:
            fields = state_fields(averager) | round_fields(averager)
        return Status(
            run_id=self.run.run_id,
            name=self.name,
            # Peers send amendments and results only to trainers.
            role="trainer" if self.collects else self.config.role,
            collects=self.collects,
            maddrs=connection.dialable_maddrs()[:MAX_OWN_MADDRS],
            reach=connection.reachability.reach,
            tokens=trainer.tokens if trainer else 0,
            tokens_per_s=trainer.tokens_per_s if trainer and self._is_training() else 0.0,
            loss=trainer.loss if trainer else None,
            leaving=self.phase >= PeerPhase.LEAVING or server is not None,
            company=self.company.company.peers if self.company else {},
            release=VERSION,
            **fields,
            **self._more_status(),
        )

    def _more_status(self) -> dict[str, Any]:
        """Further fields of `Status`."""
        return {}

    def _is_training(self) -> bool:
        has_seat = self.averager is not None and self.averager.gate.may_serve()
        return has_seat and self.trainer is not None and self.phase < PeerPhase.STOPPED

    def leave_reason(self) -> str | None:
        """Why it is time to leave, or None. Raises SwarmError if libp2p's daemon has ended or this peer was removed."""
        if not self.network.daemon_alive():
            raise self.network.daemon_error()
        if self.company is not None and self.company.error is not None:
            raise self.company.error
        is_alone = not self.network.directory.alive()
        if reason := self.network.membership.reason_to_leave(self.network.peer_id, is_alone=is_alone):
            raise join.not_admitted(reason)
        tokens = self.swarm_tokens()
        if self.config.until_tokens is not None and tokens >= self.config.until_tokens:
            return f"the swarm has trained {tokens} tokens"
        if (view := self.run_view) is not None and view.is_complete():
            how = "was stopped by its owner" if view.changes().is_stopped else "is complete"
            return f"the run {how}: {tokens} tokens"
        return None

    def is_complete(self) -> bool:
        """Whether the run has all its tokens, or was stopped. Never for a rendezvous peer, which stays."""
        return (view := self.run_view) is not None and view.is_complete()

    def swarm_tokens(self) -> int:
        """Tokens that the whole swarm has trained, as far as this peer knows."""
        if (view := self.run_view) is not None:
            return view.swarm_tokens()
        return min(attested_tokens(self.network.directory.alive().values()).values(), default=0)

    def phase_tokens(self) -> int:
        """The progress that selects the phase of the next batch."""
        schedule = self.schedule
        return self.swarm_tokens() if schedule is None else schedule.phase_tokens()

    def contributors(self) -> tuple[Credit, Mapping[str, str]]:
        """Who has trained how much of the model, and the names that they chose, by peer id. Any thread may call it."""
        return self._contributors.poll(self.run_view, self.alive_statuses)

    def diagnostics(self) -> dict[str, Any]:
        """Diagnostics for the user's commands that are not in any event. Any thread may call it."""
        skews_s = list(self.network.endpoint.skews_s.values())
        return {
            "reach": self.entry.connection.reachability.reach,
            "data": noted_folder(self.entry.store),
            "clock_skew_s": statistics.median(skews_s) if skews_s else None,
        }

    # -- in the background, once the peer has joined ------------------------------------------------------------------

    async def _background(self) -> None:
        """Progress once a second."""
        self.network.submit(self._stay_findable())
        self.network.submit(self._save_regularly())
        while True:
            await asyncio.sleep(PROGRESS_S)
            try:
                await self._tick()
            except Exception:  # what follows matters more than a line on the screen
                log.exception("cannot apply the owner's changes or report progress")
            self._contributors.note_names(self.alive_statuses)
            self.network.submit(self._contributors.refresh(self.run_view))
            await asyncio.to_thread(self._save_records, self._records.poll)

    def _save_records(self, retry: Callable[[], list[Warning]]) -> None:
        save_changes(self.entry.store, self.network.membership)
        for warning in retry():
            self.bus.emit(warning)

    async def _save_regularly(self) -> None:
        """This is a task of its own, since a large checkpoint takes minutes."""
        while True:
            await asyncio.sleep(PROGRESS_S)
            if self.phase is not PeerPhase.ACTIVE:
                continue
            if self.company is not None and self.company.asks_for_checkpoint():
                await asyncio.to_thread(self.try_checkpoint)
            if self._saver.autosave.is_due(self.averager):
                await asyncio.to_thread(self.try_checkpoint, is_regular=True)
            if (averager := self.averager) is not None and self.trainer is not None:
                autosave = self._saver.autosave
                if await asyncio.to_thread(autosave.lacks_room, self.entry.store, averager.states()):
                    await asyncio.to_thread(self.try_checkpoint)  # it fails at once, and warns
                is_kept = succession.others_keep(self.network.directory.alive().values(), averager.held())
                averager.gate.hold_if(autosave.keeps_failing() and not is_kept, Reason.FULL_DISK, FULL_DISK_TEXT)
                await asyncio.to_thread(self._saver.save_position, averager.states())

    async def _tick(self) -> None:
        if self._amendments is not None:
            await self._amendments.refresh()
        self._emit_progress()
        if self.averager is not None and self.phase is PeerPhase.ACTIVE:
            warning = self._late_members.poll(self.averager, self.network.directory.alive(), time.monotonic())
            if warning is not None:
                self.bus.emit(warning)

    async def _stay_findable(self) -> None:
        """Keep up with a network that changes: this peer's addresses, its join command, and the run config in the
        DHT."""
        network, connection, published_at = self.network, self.entry.connection, time.monotonic()
        while True:
            await asyncio.sleep(REACHABILITY_CHECK_S)
            with contextlib.suppress(Exception):  # the next check comes soon
                self._admit_contributors()
                if await connection.refresh_reachability():
                    self.bus.emit(Check("reachable", connection.reachability.text, 0.0))
                if self._join_command.is_announced and self.phase is PeerPhase.ACTIVE:
                    await asyncio.to_thread(self._join_command.announce)
            if time.monotonic() - published_at > join.CONFIG_TTL_S / 3:
                published_at = time.monotonic()
                with contextlib.suppress(Exception):  # other peers keep copies, and this one soon tries again
                    await join.publish_run(network.dht, self.run, list(network.directory.alive()), network.peer_id)

    def _admit_contributors(self) -> None:
        """Catching up can bring contributors that the stored run did not know, and who have no key yet."""
        keys = self.network.membership.keys
        if (view := self.run_view) is not None and keys.is_required:
            keys.contributors = keys.contributors.union(*(state.credit for state in view.states()))

    def _emit_progress(self) -> None:
        own, others = self.status(), self.network.directory.alive()
        self.alive_statuses = {self.keypair.peer_id: own, **others}
        for event in self._reporter.events(self, own, others):
            self.bus.emit(event)

    def write_checkpoint(self, *, is_regular: bool = False) -> None:
        """Save the global state as it is now, and after a stop also the work that it lacks. Raises HomeError, as on a
        full disk, and StateError if the state is damaged."""
        averager = self.averager
        self._contributors.save(self.run_view, self.alive_statuses)
        if averager is None or self.phase >= PeerPhase.AGREEING or not self._writes_checkpoints():
            return
        if self.phase is not PeerPhase.STOPPED or self.trainer is None:
            self._saver.write_checkpoint(averager, is_regular=is_regular)
        elif not self._will_resume():
            self._saver.write_last_checkpoint(averager)
        elif self.is_saved and (self._is_cut_off() or (self._has_saved_last_round and self.others_train())):
            return  # it would be of a fork, or be outdated by others' rounds while it is written
        else:
            with self.boundary.postponed():
                self._saver.write_everything(averager, self.trainer.fragment_optimizers())
        if averager.synchronizer.unsaved:
            self.network.submit(averager.synchronizer.on_checkpoint(self._saver.autosave.versions))

    def try_checkpoint(self, *, is_regular: bool = False) -> None:
        """Write a checkpoint, for a caller that goes on even if that fails. A peer that trains has warned of a
        failure."""
        with contextlib.suppress(HomeError, StateError):
            self.write_checkpoint(is_regular=is_regular)

    def _writes_checkpoints(self) -> bool:
        return True

    def _data_position(self) -> dict[str, Any]:
        return {}

    # -- leave ------------------------------------------------------------------------------------------------------

    def stop_and_save(self) -> None:
        """Stop training and save everything, without waiting for a round. `is_saved` tells whether that has worked."""
        if self.phase >= PeerPhase.STOPPED:
            return
        self._advance(PeerPhase.LEAVING)
        self.bus.emit(Activity("leaving", "after saving its work"))
        if self.trainer is not None:
            self.network.submit(leave.notify_alive_peers(self.network.directory))  # they send microbatches to others
            self._stop_training()
        self._advance(PeerPhase.STOPPED)
        if self.averager is not None and self.trainer is not None:
            # Others would move on meanwhile. A lone round can wait, and would only slow the saving down.
            if self.network.directory.alive() and not self._is_cut_off():
                self.averager.begin_leaving()
            self.try_checkpoint()

    def announce_saved(self, *, has_handed_over: bool = False) -> bool:
        """Tell the user whether the rest of leaving may be cut short, and return that."""
        stranded = succession.stranded_fragments(self.status(), self.network.directory.alive().values())
        for event in succession.saved_events(stranded, self.blocks, has_handed_over=has_handed_over):
            self.bus.emit(event)
        return not stranded

    def leave(self) -> None:
        """Stop and save. Then the last contribution goes into a round, and others get what they lack."""
        self.stop_and_save()
        if self.averager is not None:
            lost = 0 if self._is_cut_off() else self.network.run(self._hand_over(self.averager))
            self.boundary.end_training()  # waits for the last write to the working weights
            if self._amendments is not None:
                self.network.run(self._amendments.refresh())
            if lost:
                late = f"{lost} tokens of this peer were not averaged within the time of a round"
                self.bus.emit(Warning(f"{late}; they are kept for its next start" if self._will_resume() else late))
            if warning := outdated_model_warning(self.averager):
                self.bus.emit(warning)
            with contextlib.suppress(HomeError, StateError):  # the ending tries again
                self.write_checkpoint()
                self._has_saved_last_round = True
        with contextlib.suppress(Exception):
            self._emit_progress()

    async def _hand_over(self, averager: Averager) -> int:
        averager.begin_leaving()
        task = averager.context.spawn(leave.hand_over(averager, self.network.directory, stays=not self.is_pausing))
        with operations.track("finishing the last round", len(averager.held()), "fragments") as operation:
            while not task.done():
                if self._is_cut_off():
                    task.cancel()
                    return 0
                operation.done = operation.total - sum(map(bool, averager.pending()))
                operations.advance()  # the waits of a hand-over have limits of their own
                await asyncio.wait([task], timeout=PROGRESS_S)
        return task.result()

    def others_train(self) -> bool:
        return any(status.held() and not status.leaving for status in self.network.directory.alive().values())

    def _is_cut_off(self) -> bool:
        """Whether the daemon has ended, as after a signal to a whole job, and there were other peers. A round without
        them would fork the history, and lose work that the next start can still offer to them."""
        directory = self.network.directory
        return not self.network.daemon_alive() and bool(directory.alive() or directory.silent())

    def unsaved_tokens(self) -> int:
        """An upper bound on the training that would be lost if this process ended now."""
        if self.averager is None:
            return 0
        tokens = max(self.averager.pending(), default=0)
        if self.trainer is not None and self.trainer.is_computing:
            tokens += self.run.train.step_tokens
        if not any(status.held() for status in self.network.directory.alive().values()):
            tokens += self._saver.autosave.unsaved_tokens(self.averager.states())
        return tokens

    def retire(self) -> Handover | None:
        """Stop averaging, and propose a result. Call it when the run is complete and its last checkpoint is written.
        Returns None at a peer that has no part in the result."""
        if self.handover is None and self.averager is not None:
            self.handover = self._retirement.retire(self.averager)
        if self.handover is not None:
            self._advance(PeerPhase.AGREEING)
            self._result_server = self.handover.server
            self.averager = self.schedule = None
        return self.handover

    def keep_serving(self) -> None:
        """Record that this peer stays for absent peers, having agreed with the live ones."""
        self._advance(PeerPhase.SERVING)

    def close(self) -> None:
        """End everything, from any state; nothing is left behind. Safe to call twice."""
        with self._closing:
            self._stop_training()
            if self.trainer is not None and not self.is_saved:
                self.try_checkpoint()  # after an error this is what resumes
            if (view := self.run_view) is not None:
                with contextlib.suppress(Exception):
                    self.network.run(view.stop(), timeout_s=10)
                if (amendment := view.context.amendments.newest) is not None:  # it may have just arrived
                    with contextlib.suppress(HomeError, OSError):
                        save_if_newer(self.entry.store, amendment)
                if self.phase is PeerPhase.STOPPED and self.trainer is not None:
                    self.try_checkpoint()  # a commit may have arrived since the last one
                if self.company is not None:
                    self.company.save()
                self.averager = self.schedule = self._result_server = None
            self.network.stop()
            self._advance(PeerPhase.CLOSED)
            self._save_records(self._records.close)

    def _stop_training(self) -> None:
        """When it returns, no more steps are taken."""
        self.boundary.end_training()

    def _will_resume(self) -> bool:
        """Whether this peer has stopped training in good order, in a run that continues."""
        is_clean = self.phase is PeerPhase.STOPPED and self.trainer is not None and self.trainer.error is None
        return is_clean and self._saver.paused is not None and not self.is_complete()

    def _check(self, name: str, text: str, began: float) -> None:
        self.bus.emit(Check(name, text, round(time.monotonic() - began, 1)))
