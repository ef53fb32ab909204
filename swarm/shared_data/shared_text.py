"""A peer's part in a run with shared text: it gets the text, serves it, trains on it, and says what it has read."""

import asyncio
import concurrent.futures
import json
import math
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.averaging.averager import Averager
from swarm.checkpoint.amendment_file import is_text_withheld
from swarm.config.consent import CHOICES, ROWS_DELETED
from swarm.config.texts import tokens_per_epoch
from swarm.data.base.sample import Sample
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.data.shared.division import Division
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.chunk_writer import file_digest, write_own_text
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.late_exclusions import LateExclusions
from swarm.errors import DiskFull, JoinError, SwarmError
from swarm.events import Bus, Check, Warning
from swarm.host.files import atomic_write
from swarm.network.wire.records import MAX_TOKENS
from swarm.peer.data.own_text import OWN_TEXT_NOTE
from swarm.peer.data.reading_status import reports_of_others
from swarm.peer.data.text_found import own_shards
from swarm.peer.data.text_source import TextSource
from swarm.peer.join.run_folder import is_text_origin
from swarm.peer.participant import BaseParticipant
from swarm.shared_data.deleted_rows import DeletedRows
from swarm.shared_data.hidden_rows import remove_hidden_text
from swarm.shared_data.open_stream import open_shared_stream
from swarm.shared_data.shared_stream import ReadingReports, SharedStream
from swarm.shared_data.text_exchange import FETCH_POLL_S, TEXT, TextFetcher, TextObjectSource
from swarm.store.garbage import text_budget_bytes
from swarm.units import format_bytes

EARLY_TEXT_BYTES = 4_000_000
"""This much is fetched while the peer joins. The rest waits until it trains, so that the model comes first."""
STALLED_TEXT_S = 60.0
TEXT_TOPIC = "shared text"
MISSING_S = 60.0
RETRY_S = 10.0
ADDED_TOPIC = "added text"
WITHHELD_TOPIC = "withheld text"
WATCH_S = 1.0


class SharedText(TextSource):
    """A peer's part in a run's shared text. Call `join`, `follow_additions`, `open_stream` and `start` in this order,
    and at the end `close`."""

    def __init__(self, participant: BaseParticipant, files: SharedFiles) -> None:
        super().__init__(participant)
        self._run = run = participant.run
        self._run_store = store = participant.entry.store
        self._network = network = participant.network
        self._config = config = participant.config
        self._files = files
        self._server = participant.entry.server
        self._bus = participant.bus
        self._is_origin = is_text_origin(store)
        self._store = ChunkStore.open(files.folder, run.text_digest)
        budget = text_budget_bytes(config.spare_disk, store.folder)
        self._max_bytes = math.inf if self._is_origin else budget
        self._cleaner = ChunkCleaner(run, network.keypair)
        self._fetcher = TextFetcher(network, self._cleaner, bus=self._bus)
        self._fetching: concurrent.futures.Future[None] | None = None
        self._following: concurrent.futures.Future[None] | None = None
        self._watching: concurrent.futures.Future[None] | None = None
        self._deleted = DeletedRows.of(run, store, files, network.keypair)
        self._checking = asyncio.Lock()
        self.is_withheld = False
        """Whether this peer has found rows of the text deleted in its files."""
        self._own: ChunkStore | None = None
        self._own_shards: dict[str, list[Shard]] = {}
        self._stream: SharedStream | None = None
        self._was_complete = self._is_stalled = False

    def join(self) -> None:
        """Get the held-out text and the first chunks, and prepare the peer's own text. Raises SwarmError."""
        began = time.monotonic()
        local = None if self._is_origin else self._files.local
        shards = own_shards(self._run, local, warn=self._bus.warn) if local is not None else {}
        store = self._store = self._network.run(self._get_manifest())
        if self._deleted is not None:
            remove_hidden_text(self._run_store, store, self._deleted, self._cleaner, self._bus.warn)
        self._server.share(TEXT, TextObjectSource(store, self._cleaner, self._check_withheld))
        if self._deleted is not None:
            self._watching = self._network.submit(self._watch_files())
        self._fetcher.limit_bytes = min(EARLY_TEXT_BYTES, self._max_bytes)
        self._fetching = self._network.submit(self._fetcher.run_forever(store, max_bytes=lambda: self._max_bytes))
        self._network.run(self._wait_for_first_chunks(store))
        self._was_complete = store.is_complete
        if not self._is_origin:
            self._bus.emit(Check("text", self._summary(store), round(time.monotonic() - began, 1)))
        if local is not None and shards:
            self._own_shards = shards
            sources = self._run.named_sources()
            stamps = {name: LateExclusions(sources[name], found).stamps for name, found in shards.items()}
            self._own = self._own_store(stamps, lambda folder: write_own_text(self._run, folder, shards, store))
            what = "is added to the shared text, and is not sent to others"
            if not self._own.manifest.sources:
                what = "adds nothing, since the shared text has all of it"
            self._bus.emit(Check("own text", f"{local.summary()} {what}", 0.0))

    def measure_own(self, on_sample: Callable[[Sample], None] = lambda sample: None) -> int | None:
        """Read what this peer adds, without copies of shared files. Its tokens are estimated from the shared text's."""
        if self._own is None or self._store is None:
            return None
        own_bytes = _train_bytes(self._own)
        if not own_bytes:
            return None
        for name, shards in self._own_shards.items():
            copies = set(self._store.manifest.sources[name].files)
            for shard in shards:
                if file_digest(shard.samples()) not in copies:
                    for sample in shard.samples():
                        on_sample(sample)
        run_tokens = self._run.train.total_tokens * own_bytes / _train_bytes(self._store)
        return min(tokens_per_epoch(self._run, run_tokens), MAX_TOKENS)

    def follow_additions(self, averager: Averager) -> None:
        """Fetch and read what the run's amendments add from now on."""
        assert self._store is not None
        self._follower = AdditionFollower(self._store, self._fetcher, averager, self._participant.bus)
        self._following = self._network.submit(self._follower.run_forever())

    def open_stream(self, saved: dict[str, Any], *, division: Division | None, longest_row: int) -> SharedStream:
        assert self._store is not None
        participant = self._participant
        self._stream = open_shared_stream(
            self._run,
            self._store,
            own=self._own,
            others=lambda: reports_of_others(self._network),
            reader=self._network.peer_id,
            saved=saved,
            cache=participant.home.path / "cache",
            swarm_tokens=participant.phase_tokens,
            warn=self._bus.warn,
            files=self._files,
            base=participant.entry.base_folder,
            division=division,
            longest_row=longest_row,
        )
        self._follower.add_to(self._stream)
        return self._stream

    def choose(self, *, reads_own: bool | None) -> None:
        assert self._stream is not None
        self._stream.reads_own = reads_own

    def start(self) -> None:
        """Fetch the rest of the text in the background."""
        self._fetcher.limit_bytes = self._max_bytes
        self._fetcher.fetched_at = time.monotonic()

    def spare_disk(self) -> int | None:
        """What the text leaves of the user's disk limit for spare copies."""
        limit = self._config.spare_disk
        if limit is None or self._store is None or self._is_origin:
            return limit
        return max(0, limit - self._store.size)

    def reports(self) -> ReadingReports:
        return self._stream.reports() if self._stream is not None else {}

    @property
    def num_chunks(self) -> int:
        """The number of chunks that are here."""
        return self._store.num_present if self._store is not None else 0

    def report_progress(self) -> None:
        """Say when all text is here, or when no more of it comes. Call it once a second while the peer trains."""
        store = self._store
        fetching = self._fetching
        if store is None or fetching is None or self._fetcher.limit_bytes < self._max_bytes:
            return
        if fetching.done() and not fetching.cancelled():
            self._fetching = None
            error = fetching.exception()
            why = error.summary if isinstance(error, DiskFull) else repr(error)
            self._bus.emit(Warning(f"this peer trains on {_percent(store)} of the shared text: {why}", TEXT_TOPIC))
            return
        if store.is_complete and not self._was_complete:
            self._bus.emit(Check("text", self._summary(store), 0.0))
        self._was_complete = store.is_complete
        is_late = time.monotonic() - self._fetcher.fetched_at > STALLED_TEXT_S
        is_stalled = is_late and not store.is_complete and not self._others_have_all(store)
        if is_stalled != self._is_stalled:
            self._is_stalled = is_stalled
            text = f"no peer that is online has all of the shared text: this one trains on its {_percent(store)}"
            self._bus.emit(
                Warning(text if is_stalled else "the shared text is arriving again", TEXT_TOPIC, not is_stalled)
            )

    def warn_before_leaving(self) -> None:
        """Warn if this peer takes the only complete copy with it."""
        store = self._store
        alive = self._network.directory.alive().values()
        is_needed = any(status.text is not None and not status.leaving for status in alive)
        if store is not None and store.is_complete and is_needed and not self._others_have_all(store):
            self._bus.warn(
                "no other peer has all of the shared text yet: they train on their parts until this one is back"
            )

    def close(self) -> None:
        for work in filter(None, (self._fetching, self._following, self._watching)):
            work.cancel()

    async def _check_withheld(self) -> bool:
        async with self._checking:  # a comparison can take minutes, and must not occupy all threads of the pool
            if self._deleted is None:
                return await asyncio.to_thread(is_text_withheld, self._run_store)
            is_withheld = await asyncio.to_thread(self._deleted.withhold_if_due)
            if is_withheld != self.is_withheld:
                text = f"{ROWS_DELETED}, so no peer sends the text any more. This run still trains on it. {CHOICES}"
                self._bus.emit(
                    Warning(text if is_withheld else "the text is sent again", WITHHELD_TOPIC, not is_withheld)
                )
            self.is_withheld = is_withheld
            return is_withheld

    async def _watch_files(self) -> None:
        """Watch the files even without requests, since other members send the text until they hear of a deletion."""
        while True:
            await self._check_withheld()
            await asyncio.sleep(WATCH_S)

    async def _get_manifest(self) -> ChunkStore:
        deadline = time.monotonic() + self._config.join_timeout_s
        store = self._store
        while store is None:
            store = await self._fetcher.fetch_manifest(self._files.folder, self._run.text_digest)
            if store is None and time.monotonic() > deadline:
                raise self._no_text()
            await asyncio.sleep(FETCH_POLL_S if store is None else 0)
        return store

    async def _wait_for_first_chunks(self, store: ChunkStore) -> None:
        """Wait until the held-out text and one chunk of each source are here. Raises JoinError and DiskFull."""
        assert self._fetching is not None
        sources = store.manifest.sources
        for name, source in sources.items():
            if not any(map(store.has, source.train)):
                store.want(name, source.train[:1])
        self._fetcher.fetched_at = time.monotonic()
        while not all(map(store.has, store.wanted())):
            if self._fetching.done():
                self._fetching.result()
            if time.monotonic() - self._fetcher.fetched_at > self._config.join_timeout_s:
                raise self._no_text()
            await asyncio.sleep(FETCH_POLL_S / 4)

    def _no_text(self) -> JoinError:
        return JoinError(
            "no peer has sent the shared text of this run",
            why=self._fetcher.problem or f"none that is online has had it for {self._config.join_timeout_s:.0f} s",
            do="ask the person who started the run, or anyone who has trained in it, to start their peer",
        )

    def _own_store(self, stamps: dict[str, list[str]], write: Callable[[Path], str]) -> ChunkStore:
        """The chunks of the peer's own text, which are made again only when its files have changed."""
        folder = self._run_store.own_text
        try:
            noted = json.loads((folder / OWN_TEXT_NOTE).read_bytes())
            store = ChunkStore.open(folder, noted["digest"]) if noted["stamps"] == stamps else None
        except OSError, ValueError, KeyError, TypeError:
            store = None
        if store is None or not store.is_complete:
            shutil.rmtree(folder, ignore_errors=True)
            digest = write(folder)
            atomic_write(folder / OWN_TEXT_NOTE, json.dumps({"stamps": stamps, "digest": digest}).encode())
            store = ChunkStore.open(folder, digest)
        assert store is not None
        return store

    def _summary(self, store: ChunkStore) -> str:
        size = f"the run's shared text has {format_bytes(store.size)}"
        if store.is_complete:
            return f"{size}, and all of it is here"
        if store.size > self._max_bytes:
            return f"{size}; it is fetched as needed, and at most {format_bytes(self._max_bytes)} stay on the disk"
        return f"{size}; the rest of it is fetched during training"

    def _others_have_all(self, store: ChunkStore) -> bool:
        texts = [status.text for status in self._network.directory.online().values() if status.text is not None]
        return any(text.chunks >= len(store.chunks) for text in texts)


def _train_bytes(store: ChunkStore) -> int:
    return sum(source.train_bytes for source in store.manifest.sources.values())


def _percent(store: ChunkStore) -> str:
    return f"{100 * store.num_present // len(store.chunks)} %"


class AdditionFollower:
    """Follows the owner's additions to a shared text: fetches them when they are announced, reads them once they hold.

    It runs on the network's event loop."""

    def __init__(self, store: ChunkStore, fetcher: TextFetcher, averager: Averager, bus: Bus) -> None:
        self._store = store
        self._fetcher = fetcher
        self._averager = averager
        self._bus = bus
        self._stream: SharedStream | None = None
        self._in_use = ""
        self._up_to_date_at = time.monotonic()
        self._problem = ""

    def add_to(self, stream: SharedStream) -> None:
        """Let this stream read the additions. Until then, they are only fetched."""
        self._stream = stream

    async def run_forever(self) -> None:
        while True:
            try:
                await self._follow()
            except SwarmError as error:
                self._report(error.summary)
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(FETCH_POLL_S)

    async def _follow(self) -> None:
        store = self._store
        announced = self._averager.changes().added_text
        if announced is not None and announced.digest != store.additions_digest:
            if not await asyncio.to_thread(store.load_additions, announced.digest):
                await self._fetcher.fetch_additions(store, announced.digest)
            if announced.digest != store.additions_digest:
                if time.monotonic() - self._up_to_date_at > MISSING_S:
                    self._report("no peer that is online has it")
                return
            self._fetcher.fetched_at = time.monotonic()
        self._up_to_date_at = time.monotonic()
        stream = self._stream
        state = next(iter(self._averager.states()), None)
        in_force = state.control.changes.added_text if state is not None else None
        if stream is not None and in_force is not None and self._in_use != in_force.digest == store.additions_digest:
            await asyncio.to_thread(stream.use_additions, store.additions)
            self._in_use = in_force.digest
            self._bus.emit(Check("text", "training includes the text that the owner has added", 0.0))
        self._report("")

    def _report(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            text = f"this peer trains without the text that the owner has added: {problem}"
            self._bus.emit(
                Warning(text if problem else "the added text is available", ADDED_TOPIC, is_over=not problem)
            )
