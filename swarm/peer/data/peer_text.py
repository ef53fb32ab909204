"""The text of a training peer: where it is in it, what it tells others of it, and whether its files have changed."""

import asyncio
import functools
import time
from typing import Any

from swarm.config.texts import balances_texts
from swarm.data.base.text_stream import TextStream
from swarm.data.files.local_files import FilesBelow
from swarm.data.shared.division import Division, divides_text
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.hub_commits import describe_hub_source
from swarm.events import Check
from swarm.network.wire.records import TextStatus
from swarm.peer.data.own_text import has_own_text
from swarm.peer.data.reading_status import reports_of_others, text_status
from swarm.peer.data.text_consent import allows_stages
from swarm.peer.data.text_source import TextSource
from swarm.peer.data.text_watch import PassCounter, TextWatch
from swarm.peer.join.run_folder import is_text_origin
from swarm.peer.participant import BaseParticipant
from swarm.store.models import stored_progress

TEXT_STATUS_S = 0.2
SMALL_TEXT_BYTES = 5_000_000
"""Passes are counted only over smaller texts, since the text has to be read once more to measure it."""


class PeerText:
    """Opens a peer's text on first use.

    Only a peer that serves the first fragment draws text. Other stages need none of the seconds and the memory that
    opening takes, but they may come to serve the first fragment later."""

    def __init__(self, participant: BaseParticipant, source: TextSource) -> None:
        self.source = source
        self.cut_tokens = 0
        """This has the meaning of `TextPace.cut_tokens`."""
        self._participant = participant
        self._entry = participant.entry
        self._bus = participant.bus
        self._is_shared = isinstance(self._entry.files, SharedFiles)
        self._division: Division | None = None
        if divides_text(participant.run):
            # The owner's start does not depend on its peer id, so that a run repeats in another home folder.
            start_key = f"owner/{participant.run.seed}" if participant.is_owner else ""
            others = functools.partial(reports_of_others, participant.network)
            self._division = Division(participant.network.peer_id, others, start_key=start_key)
        self._saved_position: dict[str, Any] = {}
        self._longest_row = 0
        self._is_stage = False
        self._stream: TextStream | None = None
        self._is_reader = False
        self._key = ""
        self._status: TextStatus | None = None
        self._status_at = 0.0
        self._passes: PassCounter | None = None
        self._watch: TextWatch | None = None
        self._looking: asyncio.Future[None] | None = None

    # -- The stream ---------------------------------------------------------------------------------------------------

    def resume_at(self, position: dict[str, Any], *, longest_row: int, is_stage: bool) -> None:
        """Say how the stream is to be opened.

        Args:
            position: Where the peer was in the text at its last checkpoint.
            longest_row: The tokens of the longest row for which the peer has memory, as in `open_text`.
            is_stage: Whether the peer holds only a part of the model, and so sends its rows to others.
        """
        self._saved_position = position
        self._longest_row = longest_row
        self._is_stage = is_stage

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    def open(self) -> TextStream:
        """Return the stream of batches. The first call opens it, which can take seconds. Raises ConfigError."""
        if self._stream is None:
            began = time.monotonic()
            self._stream = self._open_stream()
            self._name_hub_sources()
            self._watch_files(began)
        return self._stream

    async def open_async(self) -> TextStream:
        """Do the same as `open`, without blocking the event loop."""
        return self.open() if self.is_open else await asyncio.to_thread(self.open)

    def position(self) -> dict[str, Any]:
        """Return where this peer is in the text, for a checkpoint. It is empty if the text was never opened."""
        return {} if self._stream is None else self._stream.state()

    def close(self) -> None:
        """End the reading. A thread that waits for text gets TextClosed."""
        if self._stream is not None:
            self._stream.close()

    def _open_stream(self) -> TextStream:
        participant = self._participant
        self._is_reader = True
        stream = self.source.open_stream(self._saved_position, division=self._division, longest_row=self._longest_row)
        if self._may_be_memorized():
            self._passes = PassCounter(self.source.measure_own() or 1, self._bus)
        for callback in participant.callbacks:
            stream = callback.on_text_open(participant, self, stream)
        return stream

    # -- What it tells others -----------------------------------------------------------------------------------------

    @functools.cached_property
    def has_own(self) -> bool:
        """Whether this peer has a text of its own, even one that it has not opened. It is valid after the join."""
        return has_own_text(self._entry.run, self._entry.files)

    def identify_as(self, key: str) -> None:
        """Identify this peer's own text by a key of its rows, which is more exact than the stamps of its files."""
        self._key = key

    def own_key(self) -> str:
        """Return a string that changes with this peer's own text. It is empty if it reads only what all peers read."""
        if not self.has_own:
            return ""
        return f"{self._participant.network.peer_id} {self._key or self._entry.store.text_files.read_text()}"

    def status(self) -> TextStatus | None:
        """Return the text's part of this peer's status. It is cached briefly, because each heartbeat asks for it."""
        if not (self._is_shared or (self._is_reader and self._division)):
            return None
        if self._status is None or time.monotonic() - self._status_at > TEXT_STATUS_S:
            reports = {} if self._division is None else self._division.reports()
            self._status = text_status({**reports, **self.source.reports()}, chunks=self.source.num_chunks)
            self._status_at = time.monotonic()
        return self._status

    # -- What it tells its user ---------------------------------------------------------------------------------------

    def on_step(self, tokens: int) -> None:
        """Count a step on text that this peer has drawn. This runs on the training thread."""
        if self._passes is not None:
            self._passes.count(tokens)

    def report_changes(self) -> None:
        """Warn if local files have changed. Call it once a second, on the network's event loop."""
        if self._watch is not None and self._watch.claim_poll():
            self._looking = asyncio.ensure_future(asyncio.to_thread(self._watch.poll))

    def _name_hub_sources(self) -> None:
        run = self._entry.run
        on_hub = [describe_hub_source(source) for source in run.named_sources().values() if source.hub is not None]
        if on_hub and self._participant.config.data is not None and not file_sources(run):
            on_hub.append("the files of --data are not read")
        if on_hub:
            self._bus.emit(Check("text", "; ".join(on_hub), 0.0))

    def _watch_files(self, began: float) -> None:
        run = self._entry.run
        store = self._entry.store
        files = self._entry.files.local if isinstance(self._entry.files, SharedFiles) else self._entry.files
        if files is None or not file_sources(run):
            return
        is_origin = is_text_origin(store)
        is_sent = self._is_stage and allows_stages(store)
        if (summary := files.summary()) and (not self._is_shared or (is_sent and not is_origin)):
            readers = "; peers that hold later parts of the model can read them" if is_sent else ""
            self._bus.emit(Check("text", f"{summary}{readers}", round(time.monotonic() - began, 1)))
        watch = TextWatch(run, store, files, self._bus, is_shared=is_origin)
        watch.begin(is_complete=stored_progress(store, run, is_quick=True).is_complete)
        self._watch = watch

    def _may_be_memorized(self) -> bool:
        """Return whether this peer has joined with a small text, for which the run's length was not chosen."""
        run = self._entry.run
        files = self._entry.files
        has_its_epochs = self._participant.config.new_swarm or (balances_texts(run) and run.train.epochs > 0)
        if not isinstance(files, FilesBelow) or has_its_epochs or file_sources(run) != run.named_sources():
            return False
        return sum(files.found().values()) < SMALL_TEXT_BYTES
