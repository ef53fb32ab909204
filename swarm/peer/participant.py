"""A participant is a peer's part in one run, whatever it trains. This file is its life cycle.

    join             Choose the run, meet its peers, and bring the working weights to the swarm's newest state.
    start_averaging  Answer other peers, and take part in rounds.
    stop_and_save    Stop training, and write the weights, the optimizer and the work that is in no round yet.
    leave            Put that work into a last round, give others what they lack, and save the outcome.
    retire           After a complete run, propose a result and serve it from disk (result/).
    close            Release everything, in any phase.

Subclasses add the model and its training: model_participant.py for a language model, and api/loop/loop_participant.py
for a user's own loop. Features attach through the hooks in callbacks.py.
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
from swarm.checkpoint.saver import ReadText, Saver
from swarm.codec.compiled import repays_kernels, use_kernels
from swarm.config import PeerConfig
from swarm.errors import ConfigError, HomeError, StateError, SwarmError
from swarm.events import Activity, Bus, Check
from swarm.home.home import Home
from swarm.home.unwritten import RecordWatch
from swarm.host.hardware.device import available_bytes
from swarm.host.hardware.retention import FULL_RETENTION, Retention
from swarm.model.specs import FragmentSpec
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.network.progress_exchange import serve_progress
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.records import Status
from swarm.peer import leave, succession
from swarm.peer.callbacks import PeerCallback
from swarm.peer.health.amendment_keeper import AmendmentKeeper
from swarm.peer.invitations.access_file import prepare_membership, save_changes
from swarm.peer.invitations.findable import stay_findable
from swarm.peer.invitations.join_command import JoinCommand
from swarm.peer.join.arrive import SwarmEntry, enter_swarm
from swarm.peer.join.company_keeper import CompanyKeeper
from swarm.peer.join.plugin_check import check_plugins
from swarm.peer.join.remote import NO_REMOTE, Remote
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
from swarm.units import format_bytes, format_number_of
from swarm.version import VERSION

PROGRESS_S = 1.0
FULL_DISK_TEXT = "until a checkpoint can be written: free some disk space, or check the disk"

log = logging.getLogger(__name__)


class BaseParticipant(ABC):
    """A peer's part in one run.

    Call the methods of its life cycle on one thread. Any thread may ask for its status or write a checkpoint.

    Args:
        config: The peer's options.
        home: The home folder, which the caller has locked.
        bus: It gets all events.
        callbacks: The features of the run, usually `run_callbacks()`.
        waits: Whether a newcomer waits for its initial peers without a timeout.
    """

    def __init__(
        self, config: PeerConfig, home: Home, bus: Bus, callbacks: Sequence[PeerCallback], *, waits: bool = False
    ) -> None:
        self.config = config
        self.home = home
        self.bus = bus
        self.callbacks = callbacks
        self.boundary = Boundary()
        self.collects = False
        """Whether this is an owner that trains nothing, even while it joins or only serves a stored result."""
        self.averager: Averager | None = None
        """It is None at a rendezvous peer, and once the peer serves a result."""
        self.schedule: TrainingSchedule | None = None
        """It is None whenever `averager` is."""
        self.trainer: TrainingMeter | None = None
        self.company: CompanyKeeper | None = None
        """It is None unless the peer has weights to train."""
        self.handover: Handover | None = None
        """It is set from the phase AGREEING on."""
        self.alive_statuses: dict[str, Status] = {}
        """The statuses of this peer and all other live peers. They are at most a second old."""
        self.blocks: list[tuple[int, int]] = []
        """The range [first, end) of each fragment's blocks, if the model is made of blocks."""
        self._waits = waits
        self._phase = PeerPhase.JOINING
        self._result_server: ResultServer | None = None
        self._amendments: AmendmentKeeper | None = None
        self._reporter = ProgressReporter(config.fragment_span)
        self._late_members = LateMemberWarning()
        self._records = RecordWatch(home.path)
        self._has_saved_last_round = False
        self._closing = threading.Lock()

    # -- The life cycle -----------------------------------------------------------------------------------------------

    def join(self) -> None:
        """Join the run, and bring the working weights to the swarm's newest state. Call it once, before all else.

        Raises:
            SwarmError: The peer has not joined, and has left nothing behind. The error's `peers_have_left` says
                whether the peers on which it depended have gone meanwhile.
        """
        self._create_network()
        try:
            choice = self._choose_run()
            began = time.monotonic()
            self.entry = self._enter_swarm(choice)
        except BaseException:
            self.network.stop()
            self._advance(PeerPhase.CLOSED)
            raise
        self.run = self.entry.run
        self._saver = Saver(self.entry.store, Autosave(self.bus))
        try:
            self._check_run()
            for callback in self.callbacks:
                callback.on_run_known(self)
            self._meet_peers(began)
            for callback in self.callbacks:
                callback.on_meet(self)
            self._serve_run()
            self._load(choice)
        except BaseException as error:
            if isinstance(error, SwarmError):
                error.peers_have_left = self.entry.connection.is_deserted
            self.close()
            raise
        self._advance(PeerPhase.ACTIVE)
        self.network.submit(self._tick_forever())
        self.network.submit(stay_findable(self, self._join_command))
        self.network.submit(self._save_regularly())

    def start_averaging(self) -> None:
        """Begin to answer other peers and to open rounds, and emit the join command."""
        if self._saver.paused is not None:
            self._saver.paused.mark_used()
        if self.averager is not None and not self.averager.is_serving:
            self.network.run(self._start_averager(self.averager))
        self._join_command.announce()

    def stop_and_save(self) -> None:
        """Stop training and save everything, without waiting for a round. `is_saved` tells whether that has worked."""
        if self.phase >= PeerPhase.STOPPED:
            return
        self._advance(PeerPhase.LEAVING)
        self.bus.emit(Activity("leaving", "after saving its work"))
        if self.trainer is not None:
            # The others then send their microbatches elsewhere.
            self.network.submit(leave.notify_alive_peers(self.network.directory))
            self._stop_training()
        self._advance(PeerPhase.STOPPED)
        if self.averager is not None and self.trainer is not None:
            # Others would move on meanwhile. A lone round can wait, and would only slow the saving down.
            if self.network.directory.alive() and not leave.is_cut_off(self.network):
                self.averager.begin_leaving()
            self.try_checkpoint()

    def leave(self, *, is_pausing: bool = False) -> None:
        """Stop and save, put the last contribution into a round, and give other peers the states that they lack.

        Args:
            is_pausing: Whether the peer leaves to free the computer. It then does not stay for others' downloads.
        """
        self.stop_and_save()
        if self.averager is not None:
            self._take_last_round(self.averager, stays=not is_pausing)
        with contextlib.suppress(Exception):
            self._emit_progress()

    def retire(self) -> Handover | None:
        """Stop averaging, and propose a result. Call it when the run is complete and its last checkpoint is written.

        Returns:
            The exchange of results with the other peers, or None at a peer that has no part in the result.
        """
        if self.handover is None and self.averager is not None:
            self.handover = self._retirement.retire(self.averager)
        if self.handover is not None:
            self._advance(PeerPhase.AGREEING)
            self._result_server = self.handover.server
            self.averager = self.schedule = None
        return self.handover

    def keep_serving(self) -> None:
        """Record that this peer has agreed with the live peers, and stays for the absent ones."""
        self._advance(PeerPhase.SERVING)

    def close(self) -> None:
        """Save what is unsaved, and end all threads and processes. It may be called in any phase, and twice."""
        with self._closing:
            self._stop_training()
            if self.trainer is not None and not self.is_saved:
                self.try_checkpoint()  # After an error, the next start resumes from this one.
            if (view := self.run_view) is not None:
                self._close_view(view)
            self.network.stop()
            self._advance(PeerPhase.CLOSED)
            save_changes(self.entry.store, self.network.membership)
            for warning in self._records.close():
                self.bus.emit(warning)

    # -- What others may ask ------------------------------------------------------------------------------------------

    @property
    def phase(self) -> PeerPhase:
        return self._phase

    @property
    def run_view(self) -> RunView | None:
        """What this peer shows of its run. It is None at a peer that has no weights."""
        averager = self.averager  # It is read first, since it is removed after the server is installed.
        return self._result_server or averager

    @property
    def is_saved(self) -> bool:
        """Whether the peer has stopped training, and the end of its process would lose nothing."""
        return self._saver.is_saved

    @property
    def is_owner(self) -> bool:
        return is_owner(self.run, self.network.peer_id)

    @property
    def keeps_weights(self) -> bool:
        """Whether the peer needs the model's weights. One that only connects others does not."""
        return self.collects or self.config.role == "trainer"

    def is_complete(self) -> bool:
        """Return whether the run has all its tokens, or was stopped. A rendezvous peer stays, and never says so."""
        view = self.run_view
        return view is not None and view.is_complete()

    def leave_reason(self) -> str | None:
        """Return the goal that this peer has reached, or None while it should go on.

        Raises:
            SwarmError: The peer cannot go on, as when libp2p's daemon has ended or the owner has removed it.
        """
        network = self.network
        if not network.daemon_alive():
            raise network.daemon_error()
        if self.company is not None and self.company.error is not None:
            raise self.company.error
        if refusal := network.membership.reason_to_leave(network.peer_id, is_alone=not network.directory.alive()):
            raise join.not_admitted(refusal)
        tokens = self.swarm_tokens()
        if self.config.until_tokens is not None and tokens >= self.config.until_tokens:
            return f"the swarm has trained {tokens} tokens"
        view = self.run_view
        if view is not None and view.is_complete():
            how = "was stopped by its owner" if view.changes().is_stopped else "is complete"
            return f"the run {how}: {tokens} tokens"
        return None

    def swarm_tokens(self) -> int:
        """Return the tokens that the whole swarm has trained, as far as this peer knows."""
        if (view := self.run_view) is not None:
            return view.swarm_tokens()
        by_fragment = attested_tokens(self.network.directory.alive().values())
        return min(by_fragment.values(), default=0)

    def phase_tokens(self) -> int:
        """Return the progress that selects the phase of the next batch."""
        schedule = self.schedule
        return self.swarm_tokens() if schedule is None else schedule.phase_tokens()

    def unsaved_tokens(self) -> int:
        """Return an upper bound on the training that would be lost if this process ended now."""
        if self.averager is None:
            return 0
        tokens = max(self.averager.pending(), default=0)
        if self.trainer is not None and self.trainer.is_computing:
            tokens += self.run.train.step_tokens
        if not any(status.held() for status in self.network.directory.alive().values()):
            tokens += self._saver.autosave.unsaved_tokens(self.averager.states())
        return tokens

    def others_train(self) -> bool:
        return bool(self.other_trainers())

    def other_trainers(self) -> list[str]:
        alive = self.network.directory.alive()
        return [peer_id for peer_id, status in alive.items() if status.held() and not status.leaving]

    def contributors(self) -> tuple[Credit, Mapping[str, str]]:
        """Return who has trained how much of the model, and the names that they chose. Both are by peer id."""
        return self._contributors.poll(self.run_view, self.alive_statuses)

    def status(self) -> Status:
        """Return the status that this peer sends to others."""
        averager = self.averager
        trainer = self.trainer
        server = self._result_server
        connection = self.entry.connection
        fields: dict[str, Any] = {"rebuilds": self.config.rebuild}
        if server is not None:
            fields = state_fields(server) | {"duty": server.duty}
        elif averager is not None:
            fields = state_fields(averager) | round_fields(averager)
        return Status(
            run_id=self.run.run_id,
            name=self.name,
            # Peers send amendments and results only to trainers.
            role="trainer" if self.collects else self.config.role,
            collects=self.collects,
            maddrs=connection.dialable_maddrs(),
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

    def diagnostics(self) -> dict[str, Any]:
        """Return what the user's commands need to know, and no event tells."""
        skews_s = list(self.network.endpoint.skews_s.values())
        return {
            "reach": self.entry.connection.reachability.reach,
            "data": noted_folder(self.entry.store),
            "clock_skew_s": statistics.median(skews_s) if skews_s else None,
        }

    def announce_saved(self, *, has_handed_over: bool = False) -> bool:
        """Tell the user whether the rest of leaving may be cut short, and return that."""
        stranded = succession.stranded_fragments(self.status(), self.network.directory.alive().values())
        for event in succession.saved_events(stranded, self.blocks, has_handed_over=has_handed_over):
            self.bus.emit(event)
        return not stranded

    # -- What subclasses supply ---------------------------------------------------------------------------------------

    @abstractmethod
    def _choose_run(self) -> RunChoice:
        """Start a new run or find a stored one. This is called before networking starts."""

    @abstractmethod
    def _load(self, choice: RunChoice) -> None:
        """Build the working weights, and `restore` them."""

    def _own_fragments(self) -> Sequence[FragmentSpec]:
        """Return the fragments of a model that the run config does not describe."""
        return ()

    def _more_status(self) -> dict[str, Any]:
        """Return further fields of `Status`."""
        return {}

    def _writes_checkpoints(self) -> bool:
        return True

    def _stop_training(self) -> None:
        """End the training. No step is taken after this has returned."""
        self.boundary.end_training()

    # -- The steps of a join ------------------------------------------------------------------------------------------

    def _create_network(self) -> None:
        self.keypair = Keypair(self.home.key_bytes())
        self.name = self.home.remembered_name(self.config.name) or friendly_name(self.keypair.peer_id)
        max_upload = self.config.max_upload or math.inf
        memory_bytes = min(available_bytes(), self.config.max_memory or math.inf)
        self.network = Network(self.keypair, max_upload=max_upload, memory_bytes=memory_bytes, bus=self.bus)

    def _enter_swarm(self, choice: RunChoice) -> SwarmEntry:
        config = self.config
        run_id = prepare_membership(
            self.network.membership, self.home, self.keypair, word=config.ticket, run=choice.run, run_id=config.run_id
        )
        remote: Remote = NO_REMOTE
        for callback in self.callbacks:
            remote = callback.open_remote(self, choice.run, run_id) or remote
        return enter_swarm(
            config,
            self.home,
            self.network,
            choice,
            self.bus,
            run_id=run_id,
            remote=remote,
            keeps_weights=self.keeps_weights,
            waits=self._waits,
        )

    def _check_run(self) -> None:
        """Refuse a run before others hear of this peer, since they would wait for it after their next start."""
        if self.keeps_weights:
            check_plugins(self.run)
        if self.config.rebuild and self.run.access is not None and not self.is_owner:
            why = "the whole run would lose the training of those layers"
            raise ConfigError("only the run's owner can use --rebuild", why=why, do="leave it out, and ask the owner")

    def _meet_peers(self, began: float) -> None:
        connection = self.entry.connection
        connection.open_port()
        meeting = self.network.run(connection.meet_peers(self.run, self.status, self.entry.trusted))
        text = f"run {self.run.run_id}, {format_number_of(meeting.num_others, 'other peer')}"
        if self.config.max_upload:
            text += f"; sends {format_bytes(self.config.max_upload)}/s at most"
        self._check("network", text, began)
        self._check("reachable", meeting.reachability.text, time.monotonic() - meeting.reachability_s)

    def _serve_run(self) -> None:
        """Answer the requests that need no weights, since loading those can take minutes."""
        store = self.entry.store
        self._contributors = ContributorBook(store, self.network, self.run.fragments)
        self._retirement = Retirement(self.run, store, self.network, self._own_fragments(), self.config.spare_disk)
        self._retirement.listen()
        serve_progress(self.network.endpoint)
        self._join_command = JoinCommand(self.entry, self.network, self.home, self.bus)

    def _resume_result(self) -> bool:
        """Serve the stored result instead of training. Return False if there is none that still holds."""
        self.handover = self._retirement.resume(self.context(), self._install)
        if self.handover is None:
            self._result_server = None
            return False
        self._advance(PeerPhase.AGREEING)
        return True

    def restore(
        self, weights: LocalWeights, *, spare_disk: int | None, retention: Retention, text: ReadText | None = None
    ) -> dict[str, Any]:
        """Bring the working weights to the swarm's newest state, and create the averager.

        Args:
            weights: The fragments that this peer holds, at the start of the run.
            spare_disk: The bytes that spare copies may take, as in `PeerConfig`.
            retention: How much of its states the peer keeps in memory.
            text: The training text, whose position goes into each checkpoint.

        Returns:
            The position in the text at which the peer had stopped.

        Raises:
            SwarmError: A newer state exists and no peer can give it, or the home folder cannot be written.
        """
        began = time.monotonic()
        numels = [fragment_layout(fragment).numel for fragment in weights.fragments]
        total_tokens = self.entry.store.schedule().total_tokens or self.run.train.total_tokens
        rounds = total_tokens / self.run.averaging.tokens_per_round
        if repays_kernels(sum(numels), rounds) and (problem := use_kernels(self.home.path / "cache" / "kernels")):
            self.bus.warn(problem)
        context = self.context(retention, has_large_fragments=max(numels, default=0) > SMALL_VALUES)
        restored = restore_state(
            weights, context, self.network, self.entry.store, spare_disk=spare_disk, rebuilds=self.config.rebuild
        )
        autosave = Autosave(self.bus, store=restored.averager.context.states, tokens=restored.saved_tokens)
        self._saver = Saver(self.entry.store, autosave, restored.paused, text)
        self._check("state", restored.summary, began)
        self._install(restored.averager)
        self.company = CompanyKeeper(restored.averager, self.entry, self.network, autosave)
        self.network.run(self.company.start(alone=self.config.alone))
        return restored.stream_position

    def context(self, retention: Retention = FULL_RETENTION, *, has_large_fragments: bool = False) -> RoundContext:
        """Create what all rounds of this peer share."""
        return RoundContext(
            self.run,
            self.keypair,
            self.network.endpoint,
            self.network.directory,
            self._at_boundary_in_thread if has_large_fragments else self.boundary,
            self.bus,
            retention,
            self.entry.trusted,
            server=self.entry.server,
        )

    async def _at_boundary_in_thread[T](self, function: Callable[[], T]) -> T:
        """Without training, a function runs at once. For a large fragment, that would stall the event loop."""
        future = await asyncio.to_thread(self.boundary.submit, function)
        return await asyncio.wrap_future(future)

    def _install(self, view: Averager | ResultServer) -> None:
        """Make this the peer's `run_view`, and bring it the owner's newest changes."""
        if isinstance(view, ResultServer):
            self._result_server = view
        else:
            self.averager = view
            self.schedule = TrainingSchedule(view)
        self._amendments = AmendmentKeeper(self.entry.store, view)
        self.network.run(view.amendment_exchange.ask_some())
        self.network.run(self._amendments.refresh())

    # -- While it trains ----------------------------------------------------------------------------------------------

    async def _start_averager(self, averager: Averager) -> None:
        averager.start()
        await self.network.directory.exchange_all_statuses()

    def _begin_training(self, trainer: TrainingMeter) -> None:
        assert self.averager is not None
        if self._saver.paused is not None:
            self._saver.paused.resume_optimizers(trainer.fragment_optimizers())
        self._contributors.note_names({self.keypair.peer_id: self.status()})  # A run can end before the next tick.
        self.trainer = trainer
        self.boundary.begin_training()

    def _is_training(self) -> bool:
        has_seat = self.averager is not None and self.averager.gate.may_serve()
        return has_seat and self.trainer is not None and self.phase < PeerPhase.STOPPED

    async def _tick_forever(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_S)
            try:
                await self._tick()
            except Exception:  # What follows matters more than a line on the screen.
                log.exception("cannot apply the owner's changes or report progress")
            self._contributors.note_names(self.alive_statuses)
            self.network.submit(self._contributors.refresh(self.run_view))
            await asyncio.to_thread(self._save_records)

    async def _tick(self) -> None:
        if self._amendments is not None:
            await self._amendments.refresh()
        self._emit_progress()
        if self.averager is not None and self.phase is PeerPhase.ACTIVE:
            warning = self._late_members.poll(self.averager, self.network.directory.alive(), time.monotonic())
            if warning is not None:
                self.bus.emit(warning)

    def _emit_progress(self) -> None:
        own = self.status()
        others = self.network.directory.alive()
        self.alive_statuses = {self.keypair.peer_id: own, **others}
        for event in self._reporter.events(self, own, others):
            self.bus.emit(event)

    def _save_records(self) -> None:
        save_changes(self.entry.store, self.network.membership)
        for warning in self._records.poll():
            self.bus.emit(warning)

    # -- Checkpoints --------------------------------------------------------------------------------------------------

    def write_checkpoint(self, *, is_regular: bool = False) -> None:
        """Save the global state as it is now. After a stop, also save the work that it lacks.

        Args:
            is_regular: Whether the checkpoint is written only because it is due, as in `Autosave.write`.

        Raises:
            HomeError: The checkpoint cannot be written, as on a full disk.
            StateError: The state is damaged.
        """
        averager = self.averager
        self._contributors.save(self.run_view, self.alive_statuses)
        if averager is None or self.phase >= PeerPhase.AGREEING or not self._writes_checkpoints():
            return
        if self.phase is not PeerPhase.STOPPED or self.trainer is None:
            self._saver.write_checkpoint(averager, is_regular=is_regular)
        elif not self._will_resume():
            self._saver.write_last_checkpoint(averager)
        elif self.is_saved and self._would_be_outdated():
            return
        else:
            with self.boundary.postponed():
                self._saver.write_everything(averager, self.trainer.fragment_optimizers())
        if averager.synchronizer.unsaved:
            self.network.submit(averager.synchronizer.on_checkpoint(self._saver.autosave.versions))

    def try_checkpoint(self, *, is_regular: bool = False) -> None:
        """Write a checkpoint for a caller that goes on even if that fails. A training peer warns of a failure."""
        with contextlib.suppress(HomeError, StateError):
            self.write_checkpoint(is_regular=is_regular)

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
                await self._watch_disk(averager)
                await asyncio.to_thread(self._saver.save_position, averager.states())

    async def _watch_disk(self, averager: Averager) -> None:
        """Hold the gate while neither this peer's disk nor another peer can keep its work."""
        autosave = self._saver.autosave
        if await asyncio.to_thread(autosave.lacks_room, self.entry.store, averager.states()):
            await asyncio.to_thread(self.try_checkpoint)  # It fails at once, and warns.
        is_kept = succession.others_keep(self.network.directory.alive().values(), averager.held())
        averager.gate.hold_if(autosave.keeps_failing() and not is_kept, Reason.FULL_DISK, FULL_DISK_TEXT)

    def _will_resume(self) -> bool:
        """Return whether this peer has stopped training in good order, in a run that continues."""
        is_clean = self.phase is PeerPhase.STOPPED and self.trainer is not None and self.trainer.error is None
        return is_clean and self._saver.paused is not None and not self.is_complete()

    def _would_be_outdated(self) -> bool:
        """Return whether another checkpoint would be of a fork, or be overtaken by rounds while it is written."""
        return leave.is_cut_off(self.network) or (self._has_saved_last_round and self.others_train())

    # -- The steps of leaving -----------------------------------------------------------------------------------------

    def _take_last_round(self, averager: Averager, *, stays: bool) -> None:
        lost = 0
        if not leave.is_cut_off(self.network):
            lost = self.network.run(leave.finish_last_round(averager, self.network, stays=stays))
        self.boundary.end_training()  # This waits for the last write to the working weights.
        if self._amendments is not None:
            self.network.run(self._amendments.refresh())
        if lost:
            late = f"{lost} tokens of this peer were not averaged within the time of a round"
            self.bus.warn(f"{late}; they are kept for its next start" if self._will_resume() else late)
        if warning := outdated_model_warning(averager):
            self.bus.emit(warning)
        with contextlib.suppress(HomeError, StateError):  # The ending tries again.
            self.write_checkpoint()
            self._has_saved_last_round = True

    def _close_view(self, view: RunView) -> None:
        with contextlib.suppress(Exception):
            self.network.run(view.stop(), timeout_s=10)
        if (amendment := view.context.amendments.newest) is not None:  # It may have just arrived.
            with contextlib.suppress(HomeError, OSError):
                save_if_newer(self.entry.store, amendment)
        if self.phase is PeerPhase.STOPPED and self.trainer is not None:
            self.try_checkpoint()  # A commit may have arrived since the last one.
        if self.company is not None:
            self.company.save()
        self.averager = self.schedule = self._result_server = None

    def _advance(self, phase: PeerPhase) -> None:
        """Enter a phase, unless this peer is past it."""
        self._phase = max(self._phase, phase)
        if self.company is not None and self._phase >= PeerPhase.LEAVING:
            self.company.begin_leaving()

    def _check(self, name: str, text: str, began: float) -> None:
        """Emit a line of the checklist, with the time since `began`."""
        self.bus.emit(Check(name, text, round(time.monotonic() - began, 1)))
