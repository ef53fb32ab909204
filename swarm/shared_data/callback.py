"""Attaches shared text to a peer: the starter makes it, every peer fetches it, and deleted rows withhold it."""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig, RunConfig
from swarm.config.consent import TextWithheld
from swarm.errors import SwarmError
from swarm.events import Event
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.peer.callbacks import PeerCallback
from swarm.peer.supervision.peer_signals import Interrupted, Stop
lazy from swarm.data.files.local_files import LocalFiles
lazy from swarm.data.shared.shared_files import SharedFiles
lazy from swarm.peer.data.text_source import TextSource
lazy from swarm.peer.hours.resting import RestingPeer
lazy from swarm.peer.join.run_folder import noted_files
lazy from swarm.peer.model_participant import Participant
lazy from swarm.shared_data.deleted_rows import DeletedRows
lazy from swarm.shared_data.resting_text import share_stored_text
lazy from swarm.shared_data.shared_text import SharedText
lazy from swarm.shared_data.text_origin import prepare_shared_text, sharing_checks
lazy from swarm.shared_data.withheld_text import withhold_deleted_rows, withhold_in_stored_runs
lazy from swarm.store.models import stored_progress


class SharedDataCallback(PeerCallback):
    modules = ("swarm.shared_data.shared_text", "swarm.shared_data.text_origin")

    def __init__(self) -> None:
        self.text: SharedText | None = None
        """It is None in a run that shares no text."""

    def on_launch(self, config: PeerConfig) -> None:
        if config.new_swarm and not (config.check or config.keep_text) and Path(config.home).expanduser().is_dir():
            withhold_in_stored_runs(Home.open(config.home, exclusive=False))

    def on_rest(self, resting: RestingPeer) -> None:
        if resting.run.text_digest:
            share_stored_text(resting)

    def prepare_run(self, run: RunConfig, home: Home, files: LocalFiles, emit: Callable[[Event], None]) -> RunConfig:
        return prepare_shared_text(run, home, files, emit)

    def before_connect(self, participant: Participant, run: RunConfig) -> None:
        _check_deleted_rows(participant, run)
        for check in sharing_checks(run, participant.home.run_store(run.run_id)):
            participant.bus.emit(check)

    def prepare_text(self, participant: Participant) -> TextSource | None:
        files = participant.entry.files
        self.text = SharedText(participant, files) if isinstance(files, SharedFiles) else None
        return self.text

    def on_restore(self, participant: Participant) -> None:
        if self.text is not None and participant.averager is not None:
            self.text.follow_additions(participant.averager)

    def on_train_begin(self, participant: Participant) -> None:
        if self.text is not None and participant.trainer is not None:
            self.text.start()

    def on_tick(self, participant: Participant) -> None:
        if self.text is not None:
            self.text.report_progress()

    def diagnostics(self, participant: Participant) -> dict[str, Any]:
        return {"withholds_text": self.text is not None and self.text.is_withheld}

    def on_leave(self, participant: Participant) -> None:
        if self.text is not None and not participant.is_complete():
            self.text.warn_before_leaving()

    def close(self, participant: Participant) -> None:
        if self.text is not None:
            self.text.close()

    def on_exit(self, config: PeerConfig, stop: Stop, error: BaseException | None) -> None:
        """Tell the members and the mailbox that the text is withheld, which needs the unlocked home folder."""
        if isinstance(error, TextWithheld):
            home = Home.open(config.home, exclusive=False)
            with contextlib.suppress(SwarmError, Interrupted), stop.at_once():
                withhold_deleted_rows(home, saved_run(home, error.run_id))


def _check_deleted_rows(participant: Participant, run: RunConfig) -> None:
    """Raise TextWithheld if the owner has deleted rows of the shared text in its files."""
    if not run.text_digest:
        return
    store = participant.home.run_store(run.run_id)
    keeps_text = participant.config.keep_text
    rows = DeletedRows.of(run, store, noted_files(run, store), participant.keypair)
    # A complete run trains on nothing, and withholds its text only if this peer stays.
    if rows is None or (stored_progress(store, run, is_quick=True).is_complete and not keeps_text):
        return
    if rows.withhold_if_any(keeps=keeps_text):
        raise TextWithheld(run.run_id)
