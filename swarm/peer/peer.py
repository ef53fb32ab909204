"""The life of a peer: it joins, trains, leaves and finishes. `Peer._live` has these four steps.

A `Peer` is what its user sees: the home folder, the views, the commands and the signals. Its `Participant` is what
the other peers see. Features attach to both through the hooks in callbacks.py.
"""

import contextlib
import dataclasses
import functools
import os
import sys
import time
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, NamedTuple

from swarm.config import PeerConfig
from swarm.config.consent import NeedsConsent
from swarm.data.files.listing import end_listing, listing_once
from swarm.errors import HomeError, NetworkError, StateError, SwarmError
from swarm.events import TOLD_TO_STOP, Activity, Bus, Check, Left
from swarm.home.home import Home
from swarm.host import operations
from swarm.host.program import can_ask, confirm, print_wrapped
from swarm.launch.from_model import write_run_file
from swarm.network.nat.first_contact import lacks_network
from swarm.peer.callbacks import Departure, PeerCallback
from swarm.peer.hours.callback import HoursCallback
from swarm.peer.join.joining import join_swarm, watch_first_contact
from swarm.peer.join.returning import ReturnWait
from swarm.peer.options.kept_invitation import with_kept_invitation
from swarm.peer.options.mdns_choice import with_mdns_choice
from swarm.peer.phase import PeerPhase
from swarm.peer.process_shell import code_after_stop, report_error
from swarm.peer.result.ending import Action, EndingDriver
from swarm.peer.result.run_ending import RunEnding, save_last_checkpoint
from swarm.peer.steering import Steering
from swarm.peer.supervision import every_gpu
from swarm.peer.supervision.peer_signals import Interrupted, Stop
from swarm.peer.supervision.restart import PAUSED, load_libraries
from swarm.peer.supervision.shutdown_deadline import give_up, run_or_exit
from swarm.peer.views import PeerViews
from swarm.units import format_count
lazy from swarm.launch.start_notes import start_notes
lazy from swarm.peer.health.hang_watch import Computing, HangWatch
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.result.delivery import DeliveryObjectSource
lazy from swarm.store.objects import DELIVERY

POLL_S = 0.25
DAMAGE_PAUSE = "to return to an intact checkpoint"
"""Only a start verifies and loads checkpoints, so a peer with damaged weights leaves and joins again."""
TAKEOVER_PAUSE = "to take over from a friend whose hours have ended"


class PeerOutcome(NamedTuple):
    """How a peer's life has ended: the reason that its user is shown, and the exit code."""

    reason: str = TOLD_TO_STOP
    code: int = 0


class Peer:
    """Runs one peer. It is a context manager, and must be used on the main thread.

    Args:
        config: The peer's options.
        callbacks: The features of its run, usually `run_callbacks()`.
    """

    def __init__(self, config: PeerConfig, callbacks: Sequence[PeerCallback]) -> None:
        self._config = config
        self._callbacks = list(callbacks)
        self._bus = Bus()
        self._stop = Stop()
        self._participant: Participant | None = None
        """It is set once the peer has joined."""
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Peer:
        """Lock the home folder, and open the views. Raises SwarmError if the folder or the page's port is unusable."""
        self._stop.install()
        try:
            self._open()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is not None:
            self._views.show_error(error)
        self._stack.close()
        for callback in self._callbacks:
            callback.on_exit(self._config, self._stop, error)

    def take_part(self, on_ready: Callable[[], object]) -> int:
        """Live through one part in a run, and tell the user how it has ended.

        Args:
            on_ready: It is called once the peer trains.

        Returns:
            The exit code. It is `PAUSED` if the peer should be started again.

        Raises:
            SwarmError: The peer could not join, or could not go on. It has saved what it could.
        """
        outcome = PeerOutcome()
        with operations.reporting(self._bus.emit), contextlib.ExitStack() as cleanup:
            try:
                outcome = self._live(cleanup, on_ready)
            except NetworkError:
                if not self._has_daemon_ended_with_job():
                    raise
            cleanup.close()
            if outcome.code != PAUSED or self._stop.asked:
                self._hours.hand_on()
        self._bus.emit(Left(outcome.reason))  # This must be the last event.
        if self._stop.asked:
            return code_after_stop()
        if outcome.code == PAUSED:
            pause = self._steering.pause_reason()
            self._views.last_activity = Activity("paused", pause) if pause else Activity("starting", "again")
        return outcome.code

    def _live(self, cleanup: contextlib.ExitStack, on_ready: Callable[[], object]) -> PeerOutcome:
        try:
            participant = self._join(cleanup)
        except StateError:
            if not self._hours.should_join_again:
                raise
            return PeerOutcome(f"paused {self._steering.pause_reason() or TAKEOVER_PAUSE}", PAUSED)
        if participant is None:
            return PeerOutcome(TOLD_TO_STOP)
        if participant.is_complete():
            if participant.config.stay:
                participant.start_averaging()
            return self._finish(participant, Departure(goal="the run is complete"))
        departure = self._train(participant, on_ready)
        departure = self._leave(participant, departure)
        return self._finish(participant, departure)

    # -- Join ---------------------------------------------------------------------------------------------------------

    def _join(self, cleanup: contextlib.ExitStack) -> Participant | None:
        """Wait for the end of a pause, and join the run. Return None if the peer is told to stop meanwhile."""
        try:
            with self._stop.at_once():
                self._wait_until_free()
                self._participant = self._enter_run(cleanup)
        except Interrupted, Exception:  # A library that is interrupted while it loads raises errors of its own.
            for callback in self._callbacks:
                callback.on_join_failed()
            if not self._stop.asked:
                raise
        finally:
            end_listing()  # From now on, changes of the text must be seen.
        participant = self._participant
        if participant is None or self._stop.asked:
            return None
        if self._config.new_swarm:
            has_group = self._home.group_folder.is_dir()
            for note in start_notes(self._config, participant.run, self._home, has_group=has_group):
                self._bus.emit(note)
        for callback in self._callbacks:
            callback.on_join(participant, self._stop)
        return participant

    def _wait_until_free(self) -> None:
        shown = None
        while (activity := self._obstacle()) is not None:
            end_listing()  # The files may be edited meanwhile.
            if activity.state == "paused" and (until := self._steering.paused_until()):
                for callback in self._callbacks:
                    callback.on_pause(self._home, self._config.run_id or self._home.last_run_id, until)
            if activity != shown:
                shown = activity
                self._bus.emit(activity)
            self._hours.rest_if_due()
            time.sleep(POLL_S)
        has_waited = self._views.dashboard.state.activity.state != "starting"
        if has_waited or self._config.ui != "json":  # For scripts, the checklist comes first.
            self._bus.emit(Activity("starting"))

    def _obstacle(self) -> Activity | None:
        """Return what keeps the peer from joining now, if anything does."""
        if reason := self._steering.pause_reason():
            return Activity("paused", reason)
        if lacks_network(self._config.initial_peers or self._config.rendezvous):
            return Activity("waiting", "for a network: this machine is offline")
        return None

    @listing_once()
    def _enter_run(self, cleanup: contextlib.ExitStack) -> Participant:
        config = self._steering.config
        for callback in self._callbacks:
            config = callback.configure(config)
        config = with_mdns_choice(config)
        with watch_first_contact(config, self._bus):
            with operations.track("loading torch and transformers"):
                load_libraries()
            self._hours.end_rest()  # Until now, it could take over from a friend whose hours have just ended.
            if config.model is not None:
                config = write_run_file(config, self._home, self._bus.emit)
            participant = join_swarm(config, self._home, self._bus, self._callbacks)
            cleanup.callback(self._shut_down, participant, participant.close)
        if not participant.is_owner:
            participant.entry.server.share(DELIVERY, DeliveryObjectSource(self._home, participant))
        cleanup.callback(self._views.dashboard.save_view)
        self._views.watch(participant)
        return participant

    # -- Train --------------------------------------------------------------------------------------------------------

    def _train(self, participant: Participant, on_ready: Callable[[], object]) -> Departure:
        """Start the training thread, and watch it until there is a reason to leave."""
        participant.start()
        on_ready()
        return_wait = ReturnWait(participant, self._config)
        hang_watch = HangWatch(participant.averager.gate, self._bus) if participant.averager else None
        while not self._stop.asked:
            participant.set_limits(self._steering.config)
            time.sleep(POLL_S)
            if not participant.network.daemon_alive():
                self._stop_and_save(participant)
                self._stop.follows()
            if self._stop.asked:
                break
            goal = participant.leave_reason() or ""
            pause = self._pause_reason(participant)
            self._exit_if_hung(participant, hang_watch)
            overdue = return_wait.poll(may_ask=self._may_ask())
            for callback in self._callbacks:
                overdue = overdue or callback.overdue(participant)
            if goal or pause or overdue:
                return Departure(goal, pause, self._steering.paused_until(), overdue, is_told_to_stop=self._stop.asked)
        return Departure(is_told_to_stop=True)

    def _pause_reason(self, participant: Participant) -> str:
        reason = self._steering.pause_reason()
        for callback in self._callbacks:
            reason = reason or callback.pause_reason(participant)
        if not reason and _is_damaged(participant):
            return DAMAGE_PAUSE
        return reason

    def _exit_if_hung(self, participant: Participant, watch: HangWatch | None) -> None:
        """Leaving in the usual way would wait for the training thread."""
        if watch is None or participant.trainer is None:
            return
        cpu_s = time.process_time() if participant.device.type == "cpu" else 0.0
        watch.poll(time.monotonic(), Computing.now(has_stepped=participant.trainer.tokens > 0, cpu_s=cpu_s))
        if watch.error is not None:
            self._views.show_error(watch.error)
            give_up(watch.error, save=participant.try_checkpoint, report=self._report)

    # -- Leave --------------------------------------------------------------------------------------------------------

    def _leave(self, participant: Participant, departure: Departure) -> Departure:
        """Save, take part in a last round, and save again. Return the departure as it is after that round.

        The user is told of the first save at once, since the last round of a large model takes far longer."""
        if departure.is_told_to_stop and not participant.is_saved:
            self._bus.emit(Check("leaving", _leaving_text(participant.unsaved_tokens()), 0.0))
        for callback in self._callbacks:
            callback.before_leave(participant, departure)
        self._stop_and_save(participant)
        is_announced = self._announce_if_saved(participant)
        self._shut_down(participant, functools.partial(participant.leave, is_pausing=bool(departure.pause)))
        save_last_checkpoint(participant, participant.config, self._bus, self._stop)
        if not is_announced:
            self._announce_if_saved(participant, has_handed_over=True)
        if _is_damaged(participant):
            return dataclasses.replace(departure, is_damaged=True)
        if departure.goal:  # Its text now includes the tokens of the last round.
            return dataclasses.replace(departure, goal=participant.leave_reason() or departure.goal)
        return departure

    def _stop_and_save(self, participant: Participant) -> None:
        if participant.trainer is not None and (self._stop.asked or not participant.network.daemon_alive()):
            participant.trainer.hurry()
        self._shut_down(participant, participant.stop_and_save)

    def _announce_if_saved(self, participant: Participant, *, has_handed_over: bool = False) -> bool:
        is_wanted = self._stop.asked or self._steering.pause_reason()
        if not (is_wanted and participant.is_saved) or participant.is_complete():
            return False
        is_saved = every_gpu.await_others_saved(self._home.path)
        return is_saved and participant.announce_saved(has_handed_over=has_handed_over)

    def _shut_down(self, participant: Participant, step: Callable[[], None]) -> None:
        run_or_exit(step, save=participant.try_checkpoint, report=self._report)

    def _report(self, error: SwarmError) -> None:
        report_error(error, self._config)

    def _has_daemon_ended_with_job(self) -> bool:
        """Return whether a signal to the whole job, which also ends libp2p's daemon, has reached a joined peer."""
        return self._participant is not None and not self._participant.network.daemon_alive() and self._stop.follows()

    # -- Finish -------------------------------------------------------------------------------------------------------

    def _finish(self, participant: Participant, departure: Departure) -> PeerOutcome:
        """Agree on the result if the run is complete. Otherwise, leave the work where the others find it."""
        if departure.is_damaged:
            return PeerOutcome(TOLD_TO_STOP) if self._stop.asked else PeerOutcome(f"paused {DAMAGE_PAUSE}", PAUSED)
        for callback in self._callbacks:
            callback.after_leave(participant, departure)
        if participant.is_complete():
            return self._end_run(participant)
        participant.entry.remote.deposit(participant.run, is_complete=False)
        if departure.overdue is not None:
            raise departure.overdue
        if departure.goal:  # It has reached its --until-tokens.
            self._views.offer_to_resume(dataclasses.replace(self._config, until_tokens=None), participant.run.run_id)
            return PeerOutcome(departure.goal)
        if self._stop.asked:
            return PeerOutcome(TOLD_TO_STOP)
        return PeerOutcome(f"paused {departure.pause}", PAUSED)

    def _end_run(self, participant: Participant) -> PeerOutcome:
        reason = participant.leave_reason() or TOLD_TO_STOP
        last_action = EndingDriver(RunEnding(participant, self._stop)).run()
        if last_action is Action.REJOIN:
            return PeerOutcome("the owner has changed the run", PAUSED)
        if last_action is Action.UNLOAD:
            return PeerOutcome(f"{reason}; unloading the model", PAUSED)
        if participant.handover is not None and (why := participant.handover.problem):
            do = "free some disk space, and repeat the command"
            raise HomeError("the run is complete, but its result was not stored", why=why, do=do)
        return PeerOutcome(reason)

    # -- The user -----------------------------------------------------------------------------------------------------

    @property
    def is_asked_to_stop(self) -> bool:
        return self._stop.asked

    def ask(self, refusal: NeedsConsent) -> bool:
        """Return whether a person at the terminal agrees. Close the peer first, or its views draw over the question."""
        if not self._may_ask():
            return False
        with contextlib.suppress(Interrupted), self._stop.at_once():
            print_wrapped(f"{refusal.what}: {refusal.why}.")
            return confirm(refusal.question)
        return False

    def _may_ask(self) -> bool:
        return self._config.ui != "json" and can_ask() and not _is_in_background()

    def _open(self) -> None:
        self._home = self._stack.enter_context(Home.open(self._config.home))
        self._config = with_kept_invitation(self._config, self._home)
        self._steering = self._stack.enter_context(contextlib.closing(Steering(self._config, self._home.path)))
        self._steering.start()
        self._views = PeerViews(self._config, self._home, self._bus, self._steering)
        self._hours = HoursCallback(self._home, self._bus, self._steering, self._stop, self._callbacks)
        self._callbacks[:0] = self._views, self._hours
        self._home.key_bytes()  # A damaged key is reported at once.
        self._stack.callback(self._views.end)
        self._stack.callback(self._hours.end_rest)
        self._views.open(self._handle_command)

    def _handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a command of the user, on any thread, and return the status. Raises SwarmError."""
        steering = self._steering
        participant = self._participant
        dashboard = self._views.dashboard
        steering.execute(
            request, finish=self._stop.ask, checkpoint=participant.write_checkpoint if participant else lambda: None
        )
        return {
            **dashboard.document(),
            "lines": dashboard.lines(),
            "pid": os.getpid(),
            "advances": operations.count(),
            "is_stopping": self._stop.asked,
            "has_left": participant is not None and participant.phase >= PeerPhase.LEAVING,
            "is_saved": participant is None or participant.trainer is None or participant.is_saved,
            "pause": steering.pause_reason(),
            "limits": steering.limits(),
            **(participant.diagnostics() if participant else {}),
        }


def _is_damaged(participant: Participant) -> bool:
    return participant.averager is not None and participant.averager.lacks_intact_copy()


def _leaving_text(unsaved_tokens: int) -> str:
    text = "saving its work; a second Ctrl+C would lose the optimizer's state"
    return f"{text} and up to {format_count(unsaved_tokens)} tokens of training" if unsaved_tokens else text


def _is_in_background() -> bool:
    """Such a process, as the peer of `--restart` is, would be stopped if it read from the terminal."""
    with contextlib.suppress(OSError):  # The terminal is not the controlling one.
        return sys.platform != "win32" and os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    return False
