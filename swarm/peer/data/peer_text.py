"""Everything that a training peer does with text, from the checks before it joins to its leaving."""

import asyncio
import functools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig
from swarm.config.texts import balances_texts
from swarm.data.base.sample import Sample
from swarm.data.base.text_stream import TextStream
from swarm.data.files.local_files import FilesBelow
from swarm.data.shared.division import Division, divides_text
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.hub_commits import describe_hub_source
from swarm.data.sources.text_size import measure_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.events import Check, Event, Warning
from swarm.network.network import Network
from swarm.network.wire.records import DeclaredText, TextStatus
from swarm.peer.data.own_text import has_own_text
from swarm.peer.data.reading_status import reports_of_others, text_status
from swarm.peer.data.text_consent import allows_stages
from swarm.peer.data.text_watch import PassCounter, TextWatch
from swarm.peer.data.training_text import CountedText, open_text, vocabulary_of
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.join.run_folder import is_text_origin
from swarm.private_data.own_rows import OwnRows, RowHashes
from swarm.private_data.pacer import TextPacer
from swarm.shared_data.shared_text import SharedText
from swarm.store.models import stored_progress

TEXT_STATUS_S = 0.2
SMALL_TEXT_BYTES = 5_000_000
"""Passes are counted only over smaller texts, since the text has to be read once more to measure it"""
NO_BALANCE = "an open run weights each text by its peer's speed, so the model can neglect one; a private run does not"
ONLINE_TOGETHER = "members with different texts must be online together; the mailbox cannot replace that"


class PeerText:
    def __init__(
        self,
        entry: SwarmEntry,
        network: Network,
        config: PeerConfig,
        emit: Callable[[Event], None],
        *,
        cache: Path,
        swarm_tokens: Callable[[], int],
    ) -> None:
        self._entry, self._reader, self._emit = entry, network.peer_id, emit
        self._cache, self._swarm_tokens, self._is_starter = cache, swarm_tokens, config.new_swarm
        self._watch: TextWatch | None = None
        self._looking: asyncio.Future[None] | None = None
        self._passes: PassCounter | None = None
        self.pacer = TextPacer(entry.run) if balances_texts(entry.run) else None
        self.is_open = False
        """Whether `declared` is final. Before that, None would be taken for a withdrawn text"""
        self.declared: DeclaredText | None = None
        self.rows: OwnRows | None = None
        self.cut_tokens = 0
        """As in `TextPace`"""
        is_owner = entry.run.access is not None and entry.run.access.owner == self._reader
        if config.finish_without_absent and self.pacer and not is_owner:
            raise ConfigError(
                "--finish-without-absent cannot be used",
                why="only the owner of the run can choose that",
                do="leave it out; the owner can end a wait with swarm run without NAME",
            )
        self.shared: SharedText | None = None
        """None in a run without shared text"""
        if isinstance(entry.files, SharedFiles):
            self.shared = SharedText(entry.run, entry.store, entry.files, network, entry.server, config, emit)
        self._division: Division | None = None
        if divides_text(entry.run):
            start_key = f"owner/{entry.run.seed}" if is_owner else ""  # so that a run repeats in another home folder
            self._division = Division(self._reader, lambda: reports_of_others(network), start_key=start_key)
        self._is_reader = False
        self._has_data = config.data is not None
        self._status: tuple[float, TextStatus] | None = None

    @functools.cached_property
    def has_own(self) -> bool:
        """Whether this peer has a text of its own, even one that it has not opened. Valid once it has joined."""
        return has_own_text(self._entry.run, self._entry.files)

    def own_key(self) -> str:
        """A string that changes with this peer's own text; empty if it reads only what all peers read."""
        if not self.has_own:
            return ""
        stamps = self._entry.store.text_files.read_text()
        return f"{self._reader} {self.declared.key if self.declared else stamps}"

    def status(self) -> TextStatus | None:
        """The text's part of this peer's status. It is cached briefly, because each heartbeat asks for it."""
        if self.shared is None and not (self._is_reader and self._division):
            return None
        if self._status is None or time.monotonic() - self._status[0] > TEXT_STATUS_S:
            reports = self._division.reports() if self._division is not None else {}
            reports |= self.shared.reports() if self.shared is not None else {}
            self._status = time.monotonic(), text_status(reports, chunks=self.shared.num_chunks if self.shared else 0)
        return self._status[1]

    def open(self, saved: dict[str, Any], *, is_whole_model: bool, longest_row: int = 0) -> TextStream:
        """The stream at the position `saved` in a checkpoint. `longest_row`: see `open_text`. Raises ConfigError."""
        began, entry = time.monotonic(), self._entry
        self._is_reader = True
        if self.shared is not None:
            shared = self.shared.open_stream(
                saved=saved,
                longest_row=longest_row,
                cache=self._cache,
                swarm_tokens=self._swarm_tokens,
                base=entry.base_folder,
                division=self._division,
            )
            if self.pacer is not None:
                shared.reads_own = self.pacer.reads_own
            stream: TextStream = shared
        else:
            stream = open_text(
                entry.run,
                reader=self._reader,
                saved=saved,
                cache=self._cache,
                swarm_tokens=self._swarm_tokens,
                warn=lambda words: self._emit(Warning(words)),
                files=entry.files,
                longest_row=longest_row,
                base=entry.base_folder,
                division=self._division,
            )
            self._count_passes()
        if self.pacer is not None:  # when a step ends, a pipeline may have chosen another text for the next one
            stream = CountedText(stream, self.pacer)
        self._declare_text()
        self.is_open = True
        self._name_hub_sources()
        files = entry.files.local if isinstance(entry.files, SharedFiles) else entry.files
        if files is None or not file_sources(entry.run):
            return stream
        is_origin = is_text_origin(entry.store)
        is_sent = not is_whole_model and allows_stages(entry.store)
        readers = "; peers that hold later parts of the model can read them" if is_sent else ""
        if (summary := files.summary()) and (self.shared is None or (readers and not is_origin)):
            self._emit(Check("text", f"{summary}{readers}", round(time.monotonic() - began, 1)))
        watch = TextWatch(entry.run, entry.store, files, self._emit, is_shared=is_origin)
        watch.begin(is_complete=stored_progress(entry.store, entry.run, is_quick=True).is_complete)
        self._watch = watch
        return stream

    def on_step(self, tokens: int) -> None:
        """Count a step on text that this peer has drawn. It runs on the training thread."""
        if self._passes is not None:
            self._passes.count(tokens)

    def report_changes(self) -> None:
        """Report the progress of the shared text and changes of local files. Call it once a second, on the network's
        event loop."""
        if self.shared is not None:
            self.shared.report_progress()
        if self._watch is not None and self._watch.claim_step():
            self._looking = asyncio.ensure_future(asyncio.to_thread(self._watch.poll))

    def _name_hub_sources(self) -> None:
        run = self._entry.run
        on_hub = [describe_hub_source(source) for source in run.named_sources().values() if source.hub is not None]
        if on_hub and self._has_data and not file_sources(run):
            on_hub.append("the files of --data are not read")
        if on_hub:
            self._emit(Check("text", "; ".join(on_hub), 0.0))

    def _declare_text(self) -> None:
        entry, pacer = self._entry, self.pacer
        if pacer is None:
            if entry.run.train.epochs and not entry.run.is_private and has_own_text(entry.run, entry.files):
                self._emit(Check("texts", NO_BALANCE, 0.0))
            return
        self.rows = self._read_rows()
        self.declared = self.rows.declared if self.rows is not None else None
        if self.declared is not None and entry.mailbox is not None and entry.mailbox.is_working:
            self._emit(Check("texts", ONLINE_TOGETHER, 0.0))

    def _read_rows(self) -> OwnRows | None:
        hashes = RowHashes(self._entry.run.run_id)
        if self.shared is None:
            tokens = self._measure(hashes.add)
        elif (added := self.shared.declared_text()) is not None:
            tokens = added.tokens
            for sample in self.shared.own_samples():
                hashes.add(sample)
        else:
            return None
        rows = OwnRows(hashes, tokens, self._entry.store)
        rows.save()
        return rows

    def _measure(self, on_sample: Callable[[Sample], None] = lambda sample: None) -> int:
        run = self._entry.run
        tokenizer = load_tokenizer(run, rows=vocabulary_of(run), base=self._entry.base_folder)
        return max(1, measure_text(run, tokenizer, self._entry.files, on_sample=on_sample).tokens)

    def _count_passes(self) -> None:
        """At a peer that has joined with a small text. The starter has chosen the run's length for its own."""
        run, files = self._entry.run, self._entry.files
        is_only_text = file_sources(run) == run.named_sources()
        is_small = sum(files.found().values()) < SMALL_TEXT_BYTES
        has_its_epochs = self._is_starter or (self.pacer is not None and run.train.epochs > 0)
        if isinstance(files, FilesBelow) and not has_its_epochs and is_only_text and is_small:
            self._passes = PassCounter(self._measure(), self._emit)
