"""A peer's process: `launch` sets it up, and `Peer` puts the terminal output, the web page and the control
socket around the `Participant` that trains.

These are available within a second and during a pause, so nothing here imports torch until training starts.
"""

import contextlib
import dataclasses
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

from swarm.config import PeerConfig
from swarm.config.consent import NeedsConsent, TextWithheld
from swarm.data.files.listing import end_listing, listing_once
from swarm.errors import HomeError, NetworkError, SwarmError, one_line
from swarm.events import TOLD_TO_STOP, Activity, Bus, Check, Failed, Left, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run
from swarm.host import operations, system
from swarm.host.files import explain_os_error, is_disk_full
from swarm.host.hub.download_progress import redirect_download_progress
from swarm.host.processes import STOPS
from swarm.host.program import can_ask, confirm, print_error, print_wrapped, quiet_libraries, start_words
from swarm.launch.early_checks import check_early
from swarm.launch.from_model import write_run_file
from swarm.launch.moved_text import run_of_moved_text
from swarm.mailbox.deposit import deposit_work, reason_to_rejoin
from swarm.network.nat.first_contact import lacks_network
from swarm.peer.join.joining import join_swarm, watch_first_contact
from swarm.peer.join.returning import ReturnWait
from swarm.peer.options import peer_options
from swarm.peer.options.kept_invitation import with_kept_invitation
from swarm.peer.options.last_limits import store_limits
from swarm.peer.options.mdns_choice import with_mdns_choice
from swarm.peer.options.meant_run import meant_run
from swarm.peer.options.resume_command import resume_command
from swarm.peer.options.stored_role import store_role
from swarm.peer.phase import PeerPhase
from swarm.peer.process_shell import open_log_and_socket
from swarm.peer.rendezvous import is_rendezvous_without_run, serve_as_rendezvous
from swarm.peer.reports.model_size import store_parameters
from swarm.peer.result.ending import Action, EndingDriver
from swarm.peer.result.run_ending import RunEnding, save_last_checkpoint, text_timeout_s
from swarm.peer.steering import Steering
from swarm.peer.supervision import child_peer, every_gpu, restart
from swarm.peer.supervision.peer_signals import Interrupted, Stop, on_stop_signals
from swarm.peer.supervision.restart import FOLLOWING_VARIABLE, PAUSED, STOPPED_BY_USER, load_libraries
from swarm.peer.supervision.shutdown_deadline import give_up, run_or_exit
from swarm.private_data.pause_notice import PauseNotice
from swarm.ui.console import ViewThread, make_ui
from swarm.ui.dashboard import Dashboard
from swarm.ui.ending import home_option
from swarm.ui.journal import Journal, json_line
from swarm.ui.page import Page, page_key
from swarm.ui.trackers import TrackerView, check_trackers, open_tracker
from swarm.units import format_count
lazy from swarm.evaluation.online.score_exchange import ScoreExchange
lazy from swarm.evaluation.online.shared_scorecard import SharedScorecard
lazy from swarm.evaluation.online.validator import Validator
lazy from swarm.groups.announcer import announcing
lazy from swarm.groups.owned_group import OwnedGroup, with_group_rendezvous
lazy from swarm.launch.preview import preview_run
lazy from swarm.launch.start_notes import start_notes
lazy from swarm.peer.health.hang_watch import Computing, HangWatch
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.reports.provenance_exchange import share_provenance
lazy from swarm.private_data.late_texts import LateTexts
lazy from swarm.shared_data.withheld_text import withhold_in_stored_runs
lazy from swarm.ui.run_overview import OverviewServer, RunOverview, overview_of

POLL_S = 0.25
TRACKER_CLOSE_S = 60.0
"""time for a tracker to upload its last metrics"""


def launch(config: PeerConfig) -> int:
    """What `swarm start`, `join` and `peer` do with their options. Returns the exit code. Raises SwarmError."""
    if ready_file := os.environ.pop(child_peer.READY_VARIABLE, ""):  # the parent has done the checks
        quiet_libraries(config.verbose)
        _end_with_parents()
        return run_and_report(config, Path(ready_file).touch)
    if run_id := run_of_moved_text(config):
        print(f"note: there is no {config.data}; {run_id} resumes with its own copy of the text", file=sys.stderr)
        config = dataclasses.replace(restart.resume_config(config), run_id=run_id)
    if warning := check_early(config):
        print(warning, file=sys.stderr, flush=True)
    end_listing()  # the files may have been edited during a question, or will be during a pause
    check_trackers(config.report_to)
    quiet_libraries(config.verbose)
    _end_with_parents()
    if config.check:
        return show_preview(dataclasses.replace(config, device="cuda") if config.device == "all" else config)
    if config.new_swarm and not config.keep_text and Path(config.home).expanduser().is_dir():
        withhold_in_stored_runs(Home.open(config.home, exclusive=False))
    if config.device == "all":
        return every_gpu.run_on_each(config, every_gpu.gpu_devices())
    if system.IS_WINDOWS:
        return child_peer.run_as_child(config)
    if config.restart:
        return restart.supervise(config, run_and_report)
    code = run_and_report(config)
    return _replace_process(config) if code == PAUSED else code


def _end_with_parents() -> None:
    for parent in filter(str.isdecimal, os.environ.get(restart.PARENT_VARIABLE, "").split()):
        restart.end_with(int(parent))


def _replace_process(config: PeerConfig) -> NoReturn:
    """Replace this process by one that waits for the end of the pause. Nothing else frees the memory of torch and the
    GPU's driver."""
    on_stop_signals(lambda number, frame: os._exit(_code_after_stop()))  # other threads can still receive them
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # until the new program can answer them
    config = dataclasses.replace(config, relay=None)  # the home folder has it, or a newer choice
    waiting = peer_options.peer_process(restart.resume_config(config), os.environ)
    os.execve(sys.executable, waiting["args"], waiting["env"])


def show_preview(config: PeerConfig) -> int:
    """Print what a new run would do. Raises SwarmError for one that could not start."""
    print("checking the model and the text ...", file=sys.stderr, flush=True)
    for line in preview_run(config):
        print(line, flush=True)
    return 0


def run_and_report(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """Run a peer as `run` does, but print errors and return the exit code."""
    try:
        return run(config, on_ready)
    except SwarmError as error:
        return _report(error, config)
    except Exception as error:
        if isinstance(error, OSError) and is_disk_full(error):
            return _report(explain_os_error(error, f"cannot write {error.filename or 'a file'}"), config)
        do = "run again with -v, and report what it shows; the same command resumes"
        return _report(SwarmError(f"unexpected error: {type(error).__name__}: {error}", do=do), config)


def _report(error: SwarmError, config: PeerConfig) -> int:
    if config.verbose:
        traceback.print_exc()
    print_error(error)
    if config.ui == "json":
        kind = next(cls.__name__ for cls in type(error).__mro__ if cls.__module__ == SwarmError.__module__)
        with contextlib.suppress(OSError):  # the reader may have gone
            print(json_line(Failed(kind, error.what, error.why, error.do)), end="", flush=True)
    return error.exit_code


def _damage_of(participant: Participant) -> str:
    """Why the peer has to start again, or an empty string. Only a start verifies and loads checkpoints."""
    is_damaged = participant.averager is not None and participant.averager.lacks_intact_copy()
    return "to return to an intact checkpoint" if is_damaged else ""


def _leaving_text(unsaved_tokens: int) -> str:
    text = "saving its work; a second Ctrl+C would lose the optimizer's state"
    return f"{text} and up to {format_count(unsaved_tokens)} tokens of training" if unsaved_tokens else text


def run(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """Run a peer until it is done or told to stop; returns the exit code. `on_ready` is called once it takes part in
    the swarm. The code is `PAUSED` if it has left for a pause, whose end the next call waits for. Raises
    SwarmError."""
    if is_rendezvous_without_run(config):
        return serve_as_rendezvous(config, on_ready)
    peer = Peer(config)
    try:
        with peer:
            code = peer.take_part(on_ready)
    except TextWithheld as refusal:
        from swarm.shared_data.withheld_text import withhold_deleted_rows  # imports torch

        home = Home.open(config.home, exclusive=False)
        with contextlib.suppress(SwarmError, Interrupted), peer.interruptible():
            withhold_deleted_rows(home, saved_run(home, refusal.run_id))
        raise
    except NeedsConsent as refusal:
        if not peer.ask(refusal):
            raise
        agreed: dict[str, Any] = {refusal.option: True}
        return run(dataclasses.replace(config, **agreed), on_ready)
    if code == PAUSED and peer.is_asked_to_stop:  # the request has come while the peer closed its page and its log
        return _code_after_stop()
    return code


def _is_in_background() -> bool:
    """Such a process, as the peer of `--restart` is, would be stopped if it read from the terminal."""
    with contextlib.suppress(OSError):  # it is not the controlling terminal
        return sys.platform != "win32" and os.tcgetpgrp(sys.stdin.fileno()) != os.getpgrp()
    return False


def _code_after_stop() -> int:
    return STOPPED_BY_USER if FOLLOWING_VARIABLE in os.environ else 0


class Peer:
    """Runs one peer. It is a context manager, and must be used on the main thread."""

    def __init__(self, config: PeerConfig) -> None:
        self._config = config
        self._bus = Bus()
        self._dashboard = Dashboard()
        self._stop = Stop()
        self._participant: Participant | None = None
        """set once the peer has joined"""
        self._page: Page | None = None
        self._last = Activity("stopped")
        """the state in which the page is left when this process ends"""
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Peer:
        """Raises SwarmError if the home folder or the page's port cannot be used."""
        self._stop.install()
        try:
            self._open_home()
            self._open_views()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is not None:
            self._log.write(f"error: {error}")
            parts = [error.summary, error.do] if isinstance(error, SwarmError) else [one_line(error)]
            self._last = Activity("failed", "; ".join(filter(None, parts)))
        self._stack.close()

    def _open_home(self) -> None:
        self._home = home = self._stack.enter_context(Home.open(self._config.home))
        self._config = config = with_kept_invitation(self._config, home)
        self._steering = self._stack.enter_context(contextlib.closing(Steering(config, home.path)))
        self._steering.start()
        pause = self._steering.pause_reason()
        if not config.new_swarm and not config.initial_peers:
            self._dashboard.recall(home, saved_run(home, config.run_id).run_id)
        elif (run := meant_run(config, home)) and pause:
            self._dashboard.recall(home, run.run_id)
        elif run:  # the start soon tells for certain
            self._dashboard.enter(home.run_store(run.run_id, make=False))
        self._dashboard.is_pause_asked = self._steering.is_pause_asked
        if pause:  # before the page's first answer
            self._dashboard(Activity("paused", pause))

    def _open_views(self) -> None:
        config, home, bus, closing = self._config, self._home, self._bus, contextlib.closing
        home.key_bytes()  # now, so that a damaged key is reported at once
        self._screen = self._stack.enter_context(closing(make_ui(config.ui, sys.stdout, verbose=config.verbose)))
        for listener in (self._screen, self._dashboard):
            bus.listen(listener)
        self._stack.enter_context(redirect_download_progress(self._show_download))
        self._log = open_log_and_socket(self._stack, home, bus, self._handle_command)
        if note := store_limits(config):
            bus.emit(Check("limits", note, 0.0))
        if config.page_port != 0:
            self._open_page()

    def _open_page(self) -> None:
        config, home = self._config, self._home
        page = self._page = Page(
            config.page_port,
            self._dashboard,
            on_command=self._handle_command,
            key=page_key(home.path),
            phone=config.phone,
            last_port=home.page_port,
            commands={"resume": resume_command(config, home), "status": start_words("status") + home_option(home)},
        )
        self._stack.callback(lambda: page.close(self._last))
        if config.page_port is None:
            home.remember_page_port(page.port)
        self._bus.emit(Check("page", f"{page.url} in a browser", 0.0))
        if config.phone:
            self._bus.emit(Check("phone", page.phone_url() or "this machine has no local network address", 0.0))

    def _show_download(self, text: str) -> None:
        if self._participant is None:
            self._bus.emit(Activity("waiting", f"for the download of {text}") if text else Activity("starting"))
        elif text:  # a peer that has joined keeps training while it downloads further layers
            self._bus.emit(Check("download", text, 0.0))

    def _handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a command of the user, on any thread, and return the status. Raises SwarmError."""
        steering = self._steering
        participant = self._participant
        steering.execute(
            request, finish=self._stop.ask, checkpoint=participant.write_checkpoint if participant else lambda: None
        )
        return {
            **self._dashboard.document(),
            "lines": self._dashboard.lines(),
            "pid": os.getpid(),
            "advances": operations.count(),
            "is_stopping": self._stop.asked,
            "has_left": participant is not None and participant.phase >= PeerPhase.LEAVING,
            "is_saved": participant is None or participant.trainer is None or participant.is_saved,
            "pause": steering.pause_reason(),
            "limits": steering.limits(),
            **(participant.diagnostics() if participant else {}),
        }

    def take_part(self, on_ready: Callable[[], object]) -> int:
        """Wait while paused, join, train and leave. Returns the exit code. Raises SwarmError."""
        reason, code = TOLD_TO_STOP, 0
        with contextlib.ExitStack() as stack:  # ends before `Left`, which must be the last event
            stack.enter_context(operations.reporting(self._bus.emit))
            notice = PauseNotice(self._home, self._config.run_id or self._home.last_run_id)
            stack.callback(notice.close)
            try:
                with self._stop.at_once():
                    self._wait_until_free(notice)
                    self._participant = self._join(stack)
            except Interrupted, Exception:  # a library that is interrupted while it loads raises errors of its own
                notice.withdraw()
                if not self._stop.asked:
                    raise
            if self._participant is not None and not self._stop.asked:
                try:
                    reason, code = self._train(self._participant, on_ready)
                except NetworkError:  # a signal to the whole job also ends the daemon
                    if self._participant.network.daemon_alive() or not self._stop.follows():
                        raise
        self._bus.emit(Left(reason))
        if self._stop.asked:
            return _code_after_stop()
        if code == PAUSED:
            pause = self._steering.pause_reason()
            self._last = Activity("paused", pause) if pause else Activity("starting", "again")
        return code

    def interruptible(self) -> contextlib.AbstractContextManager[None]:
        return self._stop.at_once()

    def ask(self, refusal: NeedsConsent) -> bool:
        """Whether a person at the terminal agrees. The views must be closed, or they draw over the question."""
        if not self._may_ask():
            return False
        with contextlib.suppress(Interrupted), self.interruptible():
            print_wrapped(f"{refusal.what}: {refusal.why}.")
            return confirm(refusal.question)
        return False

    def _may_ask(self) -> bool:
        return self._config.ui != "json" and can_ask() and not _is_in_background()

    @property
    def is_asked_to_stop(self) -> bool:
        return self._stop.asked

    def _wait_until_free(self, notice: PauseNotice) -> None:
        shown = None
        while True:
            if reason := self._steering.pause_reason():
                activity = Activity("paused", reason)
                if until := self._steering.paused_until():
                    notice.update(until)
            elif lacks_network(self._config.initial_peers or self._config.rendezvous):
                activity = Activity("waiting", "for a network: this machine is offline")
            else:
                break
            if activity != shown:
                self._bus.emit(shown := activity)
            time.sleep(POLL_S)
        has_waited = self._dashboard.state.activity.state != "starting"
        if has_waited or self._config.ui != "json":  # for scripts, the checklist comes first
            self._bus.emit(Activity("starting"))

    @listing_once()
    def _join(self, stack: contextlib.ExitStack) -> Participant:
        config, bus = with_mdns_choice(with_group_rendezvous(self._steering.config)), self._bus
        with watch_first_contact(config, bus):
            with operations.track("loading torch and transformers"):
                load_libraries()
            if config.model is not None:
                config = write_run_file(config, self._home, bus.emit)
            participant = join_swarm(config, self._home, bus, on_run=self._begin_records)
            stack.callback(self._shut_down, participant, participant.close)
        self._offer_to_resume(participant, self._config)
        stack.enter_context(announcing(participant, self._home, config, bus.emit))
        stack.callback(self._dashboard.save_view)
        if participant.is_complete():  # no `Ready` or `Progress` may follow
            self._dashboard.recall(self._home, participant.run.run_id)
        else:
            self._dashboard.recall_validations(participant.entry.folder, participant.swarm_tokens())
        if config.ui != "json" and (curve := self._dashboard.state.validations):
            self._screen(curve[0])  # so that a resumed run keeps its baseline
            if len(curve) > 1:
                self._screen(curve[-1])
        self._dashboard.watch(participant)
        self._serve_descriptions(participant)
        for name in dict.fromkeys(config.report_to):
            self._report_to(name, participant)
        return participant

    def _offer_to_resume(self, participant: Participant, config: PeerConfig) -> None:
        if self._page is not None:
            self._page.commands["resume"] = resume_command(config, self._home, participant.run.run_id)

    def _serve_descriptions(self, participant: Participant) -> None:
        """What monitors and model cards need, and training does not."""
        store = participant.entry.store

        def overview() -> RunOverview:
            status = self._dashboard.document()
            return overview_of(status, store, tokens=participant.swarm_tokens(), is_complete=participant.is_complete())

        if participant.has_model or self._config.new_swarm:
            store_parameters(participant.run, store)
        averager = participant.averager
        # Stages also send activations, so their rounds would understate the traffic.
        if averager is not None and len(averager.held()) == participant.run.fragments:
            with contextlib.suppress(SwarmError):  # invitations then state an upper bound
                store.round_bytes.write(str(averager.round_bytes()))
        self._overview = OverviewServer(participant.network, overview)
        share_provenance(participant.run, participant.network, participant.entry.store)

    def _report_to(self, name: str, participant: Participant) -> None:
        bus = self._bus
        tracker = open_tracker(name, participant.run, participant.entry.store, participant.network.peer_id)
        view = TrackerView(name, tracker, warn=lambda text: bus.emit(Warning(text)))
        thread = ViewThread(view, sys.stdout, clock=time.monotonic)
        self._stack.callback(thread.close, TRACKER_CLOSE_S)
        bus.listen(thread)
        bus.emit(Check(name, tracker.location, 0.0))

    def _begin_records(self, folder: Path) -> None:
        store = RunStore(folder)
        self._dashboard.enter(store)
        store_role(store, self._config.role)
        journal = Journal(store, warn=lambda text: self._bus.emit(Warning(text)))
        self._stack.callback(journal.close)
        self._bus.listen(journal)

    def _train(self, participant: Participant, on_ready: Callable[[], object]) -> tuple[str, int]:
        """Train until the peer leaves. Returns the reason for leaving, and the exit code."""
        if self._config.new_swarm:
            has_group = OwnedGroup(self._home.path).exists()
            for note in start_notes(self._config, participant.run, self._home, has_group=has_group):
                self._bus.emit(note)
        scores = SharedScorecard(participant)
        members = ScoreExchange(participant.entry, participant.network, self._bus)
        members.start(participant.name, reads_text=participant.plan is None or participant.plan.fragment_span[0] == 0)
        late_texts = LateTexts(participant, self._home, self._bus, stays=participant.config.stay)
        if participant.is_complete():
            late_texts.offer(should_stop=lambda: self._stop.asked)
        if participant.is_complete():
            if participant.config.stay:
                participant.start_averaging()
            if participant.handover is None:
                with Validator(participant, scores.evaluator) as validator:
                    self._validate_final_weights(participant, validator, members)
            return self._end_run(participant, scores, late_texts)
        participant.start()
        self._dashboard.save_view()
        reason = None
        pause = ""
        validator = Validator(
            participant, scores.evaluator, should_stop=lambda: self._stop.asked or bool(pause and not reason)
        )
        with validator:
            on_ready()
            overdue: SwarmError | None = None
            return_wait = ReturnWait(participant, self._config)
            hang_watch = HangWatch(participant.averager.gate, self._bus.emit) if participant.averager else None
            while not (reason or pause or overdue or self._stop.asked):
                participant.set_limits(self._steering.config)
                time.sleep(POLL_S)
                if not participant.network.daemon_alive():
                    self._stop_and_save(participant)
                    self._stop.follows()
                if self._stop.asked:
                    break
                reason = participant.leave_reason()
                pause = self._steering.pause_reason() or reason_to_rejoin(participant) or _damage_of(participant)
                self._exit_if_hung(participant, hang_watch)
                overdue = return_wait.poll(may_ask=self._may_ask())
                if overdue is None and participant.text_balance is not None:
                    overdue = participant.text_balance.overdue(text_timeout_s(self._config))
            if self._stop.asked and not participant.is_saved:
                self._bus.emit(Check("leaving", _leaving_text(participant.unsaved_tokens()), 0.0))
            elif pause and not (reason or overdue) and participant.text_balance is not None:
                participant.text_balance.announce_pause(self._steering.paused_until())
            participant.is_pausing = bool(pause)
            self._leave(participant)
            if damage := _damage_of(participant):
                return (TOLD_TO_STOP, 0) if self._stop.asked else (f"paused {damage}", PAUSED)
            if reason:
                reason = participant.leave_reason() or reason  # with the tokens of the last round
                self._validate_final_weights(participant, validator, members)
        if participant.is_complete():
            return self._end_run(participant, scores, late_texts)
        deposit_work(participant)
        if overdue is not None:
            raise overdue
        if reason:  # it has reached its --until-tokens
            self._offer_to_resume(participant, dataclasses.replace(self._config, until_tokens=None))
        if reason or self._stop.asked:
            return reason or TOLD_TO_STOP, 0
        return f"paused {pause}", PAUSED

    def _leave(self, participant: Participant) -> None:
        """Save first, and say so, since the last round of a large model takes far longer."""
        self._stop_and_save(participant)
        is_announced = self._announce_if_saved(participant)
        self._shut_down(participant, participant.leave)
        save_last_checkpoint(participant, participant.config, self._bus, self._stop)
        if not is_announced:
            self._announce_if_saved(participant, has_handed_over=True)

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

    def _validate_final_weights(self, participant: Participant, validator: Validator, members: ScoreExchange) -> None:
        with contextlib.suppress(Interrupted), self._stop.at_once():
            validator.finish()
            members.wait_for_final_scores(participant.swarm_tokens() if participant.is_complete() else None)

    def _exit_if_hung(self, participant: Participant, watch: HangWatch | None) -> None:
        """Leaving in the usual way would wait for the training thread."""
        if watch is None or participant.trainer is None:
            return
        cpu_s = time.process_time() if participant.device.type == "cpu" else 0.0
        watch.poll(time.monotonic(), Computing.now(has_stepped=participant.trainer.tokens > 0, cpu_s=cpu_s))
        if watch.error is not None:
            self._log.write(f"error: {watch.error}")
            give_up(watch.error, save=participant.try_checkpoint, report=lambda error: _report(error, self._config))

    def _shut_down(self, participant: Participant, step: Callable[[], None]) -> None:
        run_or_exit(step, save=participant.try_checkpoint, report=lambda error: _report(error, self._config))

    def _wait_for_monitors(self) -> None:
        if not self._stop.asked:
            self._overview.wait_for_monitors()

    def _end_run(self, participant: Participant, scores: SharedScorecard, late_texts: LateTexts) -> tuple[str, int]:
        reason = participant.leave_reason() or TOLD_TO_STOP
        ending = RunEnding(
            participant,
            participant.config,
            self._home,
            self._bus,
            self._stop,
            scores,
            self._wait_for_monitors,
            late_texts=late_texts,
            has_model=participant.has_model,
            blocks=participant.blocks,
        )
        last = EndingDriver(ending).run()
        if last is Action.REJOIN:
            return "the owner has changed the run", PAUSED
        if last is Action.UNLOAD:
            return f"{reason}; unloading the model", PAUSED
        if participant.handover is not None and (why := participant.handover.problem):
            do = "free some disk space, and repeat the command"
            raise HomeError("the run is complete, but its result was not stored", why=why, do=do)
        return reason, 0
