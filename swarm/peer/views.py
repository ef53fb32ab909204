"""What a peer shows, and where: the terminal, the web page, the log, the journal, trackers and monitors."""

import contextlib
import sys
import time
from pathlib import Path

from swarm.config import PeerConfig
from swarm.errors import SwarmError, one_line
from swarm.events import Activity, Bus, Check
from swarm.home.control_socket import CommandHandler
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.host.hub.download_progress import redirect_download_progress
from swarm.host.program import start_words
from swarm.peer.callbacks import PeerCallback
from swarm.peer.options.last_limits import store_limits
from swarm.peer.options.meant_run import meant_run
from swarm.peer.options.resume_command import resume_command
from swarm.peer.options.stored_role import store_role
from swarm.peer.process_shell import open_log_and_socket
from swarm.peer.reports.model_size import store_parameters
from swarm.peer.steering import Steering
from swarm.peer.supervision.peer_signals import Stop
from swarm.ui.console import ViewThread, make_ui
from swarm.ui.dashboard import Dashboard
from swarm.ui.ending import home_option
from swarm.ui.journal import Journal
from swarm.ui.page import Page, page_key
from swarm.ui.trackers import TrackerView, open_tracker
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.participant import BaseParticipant
lazy from swarm.peer.reports.provenance_exchange import share_provenance
lazy from swarm.ui.run_overview import OverviewServer

TRACKER_CLOSE_S = 60.0
"""A tracker gets this long to upload its last metrics."""


class PeerViews(PeerCallback):
    """Opens a peer's views, and connects them to its run once it has one. All of them listen to its bus.

    They exist before torch is loaded, and during a pause."""

    def __init__(self, config: PeerConfig, home: Home, bus: Bus, steering: Steering) -> None:
        self.dashboard = Dashboard()
        self.last_activity = Activity("stopped")
        """The page is left in this state when the process ends."""
        self._config = config
        self._home = home
        self._bus = bus
        self._page: Page | None = None
        self._has_joined = False
        self._recorded_runs: set[Path] = set()
        self._stack = contextlib.ExitStack()
        self._recall_run(steering)

    def open(self, handle_command: CommandHandler) -> None:
        """Open the terminal's view, the log, the control socket and the page. Call `end` even if this fails.

        Raises:
            SwarmError: The page's port cannot be used.
        """
        config = self._config
        screen = make_ui(config.ui, sys.stdout, verbose=config.verbose)
        self._screen = self._stack.enter_context(contextlib.closing(screen))
        self._bus.listen(self._screen)
        self._bus.listen(self.dashboard)
        self._stack.enter_context(redirect_download_progress(self._show_download))
        self._log = open_log_and_socket(self._stack, self._home, self._bus, handle_command)
        if note := store_limits(config):
            self._bus.emit(Check("limits", note, 0.0))
        if config.page_port != 0:
            self._open_page(handle_command)

    def on_run_known(self, participant: BaseParticipant) -> None:
        store = participant.entry.store
        if store.folder in self._recorded_runs:  # The peer joins again, since the others have left meanwhile.
            return
        self._recorded_runs.add(store.folder)
        self.dashboard.enter(store)
        store_role(store, self._config.role)
        journal = Journal(store, bus=self._bus)
        self._stack.callback(journal.close)
        self._bus.listen(journal)

    def watch(self, participant: Participant) -> None:
        """Show the run that the peer has joined. Raises SwarmError if a tracker cannot be opened."""
        self.offer_to_resume(self._config, participant.run.run_id)
        if participant.is_complete():  # No `Ready` or `Progress` may follow.
            self.dashboard.recall(self._home, participant.run.run_id)
        else:
            self.dashboard.recall_validations(participant.entry.folder, participant.swarm_tokens())
        if self._config.ui != "json" and (curve := self.dashboard.state.validations):
            self._screen(curve[0])  # A resumed run keeps its baseline.
            if len(curve) > 1:
                self._screen(curve[-1])
        self.dashboard.watch(participant)
        self._serve_descriptions(participant)
        for name in dict.fromkeys(self._config.report_to):
            self._report_to(name, participant)
        self._has_joined = True

    def on_train_begin(self, participant: Participant) -> None:
        self.dashboard.save_view()

    def offer_to_resume(self, config: PeerConfig, run_id: str) -> None:
        """Let the page show the command that resumes this run with these options."""
        if self._page is not None:
            self._page.commands["resume"] = resume_command(config, self._home, run_id)

    def on_summary(self, stop: Stop) -> None:
        if not stop.asked:
            self._overview.wait_for_monitors()

    def show_error(self, error: BaseException) -> None:
        """Write the error with which the peer ends to the log, and leave it on the page."""
        self._log.write(f"error: {error}")
        parts = [error.summary, error.do] if isinstance(error, SwarmError) else [one_line(error)]
        self.last_activity = Activity("failed", "; ".join(filter(None, parts)))

    def end(self) -> None:
        """Close all views."""
        self._stack.close()

    def _recall_run(self, steering: Steering) -> None:
        """Show the run that the command means, before the page gives its first answer."""
        config = self._config
        home = self._home
        pause = steering.pause_reason()
        if not config.new_swarm and not config.initial_peers:
            self.dashboard.recall(home, saved_run(home, config.run_id).run_id)
        elif (run := meant_run(config, home)) and pause:
            self.dashboard.recall(home, run.run_id)
        elif run:  # The start soon tells for certain.
            self.dashboard.enter(home.run_store(run.run_id, make=False))
        self.dashboard.is_pause_asked = steering.is_pause_asked
        if pause:
            self.dashboard(Activity("paused", pause))

    def _open_page(self, handle_command: CommandHandler) -> None:
        config = self._config
        home = self._home
        page = Page(
            config.page_port,
            self.dashboard,
            on_command=handle_command,
            key=page_key(home.path),
            phone=config.phone,
            last_port=home.page_port,
            commands={"resume": resume_command(config, home), "status": start_words("status") + home_option(home)},
        )
        self._page = page
        self._stack.callback(self._close_page, page)
        if config.page_port is None:
            home.remember_page_port(page.port)
        self._bus.emit(Check("page", f"{page.url} in a browser", 0.0))
        if config.phone:
            self._bus.emit(Check("phone", page.phone_url() or "this machine has no local network address", 0.0))

    def _close_page(self, page: Page) -> None:
        page.close(self.last_activity)

    def _show_download(self, text: str) -> None:
        if not self._has_joined:
            self._bus.emit(Activity("waiting", f"for the download of {text}") if text else Activity("starting"))
        elif text:  # A peer that has joined keeps training while it downloads further layers.
            self._bus.emit(Check("download", text, 0.0))

    def _serve_descriptions(self, participant: Participant) -> None:
        """Store and serve what monitors and model cards need, and training does not."""
        store = participant.entry.store
        if participant.has_model or self._config.new_swarm:
            store_parameters(participant.run, store)
        averager = participant.averager
        # Stages also send activations, so their rounds would understate the traffic.
        if averager is not None and len(averager.held()) == participant.run.fragments:
            with contextlib.suppress(SwarmError):  # Invitations then state an upper bound.
                store.round_bytes.write(str(averager.round_bytes()))
        self._overview = OverviewServer(participant.network, self.dashboard, participant, store)
        share_provenance(participant.run, participant.network, store)

    def _report_to(self, name: str, participant: Participant) -> None:
        tracker = open_tracker(name, participant.run, participant.entry.store, participant.network.peer_id)
        thread = ViewThread(TrackerView(name, tracker, warn=self._bus.warn), sys.stdout, clock=time.monotonic)
        self._stack.callback(thread.close, TRACKER_CLOSE_S)
        self._bus.listen(thread)
        self._bus.emit(Check(name, tracker.location, 0.0))
