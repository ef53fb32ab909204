"""Keeps a run's folder and its mailbox in step, so that people who are never online together can continue each other's
work.

A peer collects a newer state before it joins, and loads it like a checkpoint of its own. It deposits its newest
checkpoint while it trains and when it leaves. The mailbox is not a peer of the run: it takes no part in rounds, and a
peer trains on without it.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from swarm.averaging.state.control import Amendment
from swarm.checkpoint.amendment_file import load_amendment, save_if_newer
from swarm.config import RunConfig, canonical_json
from swarm.data.shared.chunk_store import CHUNK_ENDING, ChunkStore
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.errors import PeerRefused, SwarmError
from swarm.events import Check, Event, Warning
from swarm.home.run_store import RunStore
from swarm.host.hardware.disk_use import folder_bytes
from swarm.mailbox import base_files
from swarm.mailbox.client import MailboxClient
from swarm.mailbox.remote_store import RunCipher, SealedFile
from swarm.mailbox.run_box import DepositedObjects, RunBox, too_large_for_mailbox
from swarm.mailbox.snapshot import MAX_SNAPSHOT_FILES, RunSnapshot
from swarm.mailbox.text_files import TextChanges, chunks_to_collect, file_blob, text_changes
from swarm.network.network import Network
from swarm.peer.data.own_text import has_private_scores, shares_scores
from swarm.peer.invitations.run_key import can_use_mailbox, load_run_key
from swarm.store.inputs import text_folder
from swarm.store.model_bundle import (
    BEST,
    BUNDLE_GROUPS,
    NOTES,
    DamagedCheckpoint,
    export_command,
    note_name,
    object_blobs,
    pack,
    wants_model,
)
from swarm.store.model_offer import StateProgress
from swarm.store.models import Wanted, newest_model, stored_progress
from swarm.store.pull import pull_bundle
from swarm.units import format_bytes, format_count, printable

MAILBOX_POLL_S = 10.0
DEPOSIT_S, DEPOSIT_TIME_SHARE = 60.0, 0.1
"""The shortest interval between two deposits of a run, and the largest share of the time that a peer uploads"""
COMMIT_TRIES = 3
BASE_RETRY_S = 600.0
MAILBOX_TOPIC, BASE_TOPIC = "mailbox", "mailbox base"

log = logging.getLogger(__name__)


class RunMailbox:
    """Coroutines run on the network's event loop. Failures are warnings, unless a method says otherwise.

    `store`: of the run, whose membership rules `network` must have."""

    def __init__(self, network: Network, store: RunStore, emit: Callable[[Event], None]) -> None:
        self._network = network
        self._store = store
        self._emit = emit
        self._client: MailboxClient | None = None
        self._box: RunBox | None = None
        self._cleaner: ChunkCleaner | None = None
        self._busy = asyncio.Lock()
        self.problem = ""
        """The warning that is active"""
        self._changed_at, self._interval_s = -math.inf, DEPOSIT_S
        """When the box was last seen to change"""
        self._offered: StateProgress | None = None
        """The progress of the snapshot that this peer has had the chance to collect"""
        self._has_missed_state = False
        """Whether the download at the start has failed, so the warning stays"""
        self._damaged: dict[str, SealedFile] | None = None
        """The files of a model in the box that was rejected"""
        self._base_retry_at = -math.inf
        self._is_found = store.mailbox_found.exists()
        self.is_reachable = False

    @property
    def snapshot(self) -> RunSnapshot | None:
        snapshot = self._box.snapshot if self._box is not None else None
        return None if snapshot is None or snapshot.is_withdrawn else snapshot

    @property
    def run(self) -> RunConfig | None:
        """The run config in the snapshot."""
        return self.snapshot.run(self._store.run_id) if self.snapshot is not None else None

    @property
    def online_members(self) -> Mapping[str, str]:
        """Peer id -> address, of the other members that the mailbox is connected to."""
        return self._box.members if self._box is not None and self.is_reachable else {}

    @property
    def refusal(self) -> str:
        """Why the mailbox does not admit this peer; empty if it has not said so."""
        return printable(self._client.refusal) if self._client is not None else ""

    @property
    def is_working(self) -> bool:
        return self.is_reachable and not self.problem

    async def look(self) -> None:
        """Find the mailbox, if there is one, and read its index."""
        with self._reporting("cannot be read"):
            await self._look()

    async def collect(self, run: RunConfig, *, with_files: bool, text_bytes: float) -> bool:
        """Take the owner's newest amendment from the snapshot that `look` has read and, `with_files`, a newer state and
        up to `text_bytes` of the shared text. Returns whether the folder is as far as the snapshot now."""
        snapshot = self.snapshot
        if snapshot is None:
            return False
        self._offered = snapshot.progress if with_files else None
        with self._reporting("cannot be read"):
            await asyncio.to_thread(self._take_amendment, snapshot)
            if with_files:
                await self._collect_text(run, snapshot.group("text"), text_bytes)
                await self._collect_state(run, snapshot)
            return with_files
        self._has_missed_state = True
        return False

    async def run_forever(self, run: RunConfig) -> None:
        while True:
            try:
                await self._exchange(run, is_last=False)
                if await self.deposit_base(run):
                    continue
            except Exception:  # the next exchange may work
                log.exception("cannot use the mailbox")
            await asyncio.sleep(MAILBOX_POLL_S)

    async def flush(self, run: RunConfig) -> bool:
        """Deposit the newest checkpoint now. Returns whether the mailbox has it."""
        return await self._exchange(run, is_last=True)

    async def withdraw(self, run: RunConfig) -> bool:
        """Replace the content by the note that the run is deleted. Returns whether the mailbox has done so."""
        ticket = self._network.membership.ticket
        config = canonical_json(run).decode()
        note = RunSnapshot(ticket=ticket, config=config, is_withdrawn=True, progress=StateProgress(), files={})
        with self._reporting("keeps the run for up to 30 days after its last use", risk="members can still get it"):
            for _ in range(COMMIT_TRIES):
                await self._look()
                if self._box is None:
                    return False
                await self._box.upload({})
                if await self._box.commit(note):
                    return True
            raise SwarmError("other peers keep replacing its content")
        return False

    def is_ahead_of(self, rollback: int, tokens: int) -> bool:
        """Whether only the mailbox has a newer state than this `StateProgress`, as after this machine has slept.
        The peer then has to join again. Any thread may call it."""
        snapshot = self.snapshot
        if snapshot is None or not snapshot.progress.is_ahead_of(self._offered):
            return False
        if snapshot.signer in (self._network.peer_id, *self.online_members):
            return False
        return snapshot.progress.is_ahead_of(StateProgress(rollback=rollback, tokens=tokens))

    async def _look(self) -> None:
        """`is_reachable` keeps its value meanwhile, since other threads read it."""
        try:
            self.is_reachable = await self._read_index()
        except BaseException:
            self.is_reachable = False
            raise

    async def _read_index(self) -> bool:
        """Returns False if there is no mailbox."""
        network = self._network
        key = load_run_key(self._store, network.keypair, owner=network.membership.owner)
        client = self._client = self._client or MailboxClient(network.rendezvous, network.membership)
        if not await client.find():
            return False
        if not self._is_found:
            self._is_found = True
            await asyncio.to_thread(self._store.mailbox_found.write_soon, b"")
        if key is None:
            raise SwarmError("this peer has no key for it; start it once with the line that invited you")
        is_first = self._box is None
        box = self._box = self._box or RunBox(
            client, RunCipher(key, self._store.run_id), network.keypair, network.membership
        )
        generation = box.generation
        notice = network.membership.signed_notice
        try:
            await box.refresh()
        finally:
            if notice != network.membership.signed_notice and network.has_notices:
                network.notices.pass_on()
        if box.snapshot is not None and box.snapshot.is_withdrawn and network.peer_id != network.membership.owner:
            raise SwarmError("the owner has deleted this run")
        if box.generation != generation and not is_first:
            self._changed_at = time.monotonic()
        if box.generation != generation and box.rejection:
            self._emit(Warning(f"the mailbox at {client.host} is ignored and will be overwritten: {box.rejection}"))
        if box.generation and (not client.awaits_owner or await self._clean_text(box)):
            await client.tell_uses()  # after the snapshot has shown who has written it
        if is_first:
            kept = f"has {format_count(box.snapshot.progress.tokens)} tokens" if box.snapshot else "is empty"
            self._emit(
                Check(
                    "mailbox",
                    f"at {client.host}, for training apart, {kept}; its content is encrypted",
                    0.0,
                )
            )
        return True

    async def _exchange(self, run: RunConfig, *, is_last: bool) -> bool:
        if not can_use_mailbox(run):
            return False
        async with self._busy:
            with self._reporting("does not get this peer's work"):
                await self._look()
                if not self.is_reachable:
                    return False
                for peer_id, maddr in self.online_members.items() if self._network.has_directory else ():
                    self._network.directory.add_contact(peer_id, [maddr])
                if self.snapshot is not None:
                    await asyncio.to_thread(self._take_amendment, self.snapshot)
                is_due = time.monotonic() - self._changed_at >= self._interval_s
                if is_last or is_due or await asyncio.to_thread(self._has_withheld_text):
                    await self._deposit(run, is_last=is_last)
                    own = await asyncio.to_thread(newest_model, self._store, Wanted(run.fragments))
                    has_own = bool(own.states) and self.snapshot is not None and own.rank == self.snapshot.progress.rank
                    self._has_missed_state = self._has_missed_state and not has_own
                    if not self._has_missed_state:
                        self._report("")
                    return has_own
        return False

    def _has_withheld_text(self) -> bool:
        has_text = self.snapshot is not None and any(map(_has_rows, self.snapshot.files))
        return has_text and _withholds_text(load_amendment(self._store))

    # -- collect ----------------------------------------------------------------------------------------------------

    async def collect_base(self, paths: Mapping[str, Path], what: str) -> bool:
        """Download the model's files with these names to these paths. Returns whether the mailbox has sent any."""
        stored = self.snapshot.files if self.snapshot is not None else {}
        named = {base_files.snapshot_name(name): path for name, path in paths.items()}
        if files := {path: stored[name] for name, path in named.items() if name in stored}:
            self._emit(Check("model", f"getting {what} from the mailbox", 0.0))
            with self._reporting("cannot be read"):
                await self._download(files)
                return True
        return False

    def _take_amendment(self, snapshot: RunSnapshot) -> None:
        if snapshot.amendment is not None:
            save_if_newer(self._store, snapshot.amendment)

    async def _collect_text(self, run: RunConfig, files: Mapping[str, SealedFile], max_bytes: float) -> None:
        folder = text_folder(self._store, run)
        other = {folder / name: one for name, one in files.items() if folder_bytes([folder / name]) != one.size}
        await self._download({path: one for path, one in other.items() if path.suffix != CHUNK_ENDING})
        if other and (store := await asyncio.to_thread(ChunkStore.open, folder, run.text_digest)) is not None:
            await self._download(
                await asyncio.to_thread(chunks_to_collect, store, self._cleaner_of(run), files, max_bytes)
            )

    async def _collect_state(self, run: RunConfig, snapshot: RunSnapshot) -> None:
        if not await asyncio.to_thread(wants_model, self._store, run, snapshot.progress.rank):
            return
        files = _state_files(snapshot.files)
        size = format_bytes(sum(file.size for file in files.values()))
        tokens = format_count(snapshot.progress.tokens)
        self._emit(Check("mailbox", f"getting the model after {tokens} tokens ({size})", 0.0))
        assert self._box is not None
        source = DepositedObjects(self._box, files)
        with_scores = not has_private_scores(run, self._store)
        try:
            adopted = await pull_bundle(self._store, run, await source.read_bundle(), source, with_scores=with_scores)
        except DamagedCheckpoint:
            self._damaged = files
            raise
        if adopted.kept is not None:
            self._emit(
                Warning(
                    f"{format_count(adopted.lost_tokens)} tokens of this peer's checkpoint are discarded: they did not "
                    "reach the mailbox before another peer continued without them. That model is kept: "
                    f"{export_command(adopted.kept)}"
                )
            )

    async def _download(self, files: Mapping[Path, SealedFile]) -> None:
        assert self._box is not None
        await self._box.download(files)

    # -- deposit ----------------------------------------------------------------------------------------------------

    async def deposit_base(self, run: RunConfig) -> bool:
        """Upload the next part of a model from a folder, if this peer is the owner's. Returns whether there was one."""
        async with self._busy:
            if self._network.peer_id != self._network.membership.owner or time.monotonic() < self._base_retry_at:
                return False
            try:
                return self.is_reachable and await self._upload_base(run)
            except (SwarmError, OSError) as error:
                self._base_retry_at = time.monotonic() + BASE_RETRY_S
                text = "the mailbox lacks the base model, so friends can first join only while a peer is online"
                self._emit(Warning(f"{text}: {_reason(error)}", BASE_TOPIC))
                return False

    async def _upload_base(self, run: RunConfig) -> bool:
        box = self._box
        old = self.snapshot
        if box is None or old is None:
            return False
        if not (uploads := base_files.missing_uploads(old, run, self._store)):
            return False
        stored = await asyncio.to_thread(stored_progress, self._store, run)
        if stored.is_stopped or old.progress.tokens >= stored.total_tokens:  # a friend may have completed the run
            return False
        assert self._client is not None
        await self._client.begin(base_files.needed_bytes(old, uploads), may_evict=False)
        self._emit(Check("mailbox", f"leaving the base model there for friends; parts to go: {len(uploads)}", 0.0))
        files = await box.upload({name: file_blob(path) for name, path in uploads[0].items()})
        for _ in range(COMMIT_TRIES):
            old = box.snapshot or old
            update = {"ticket": self._network.membership.ticket, "files": old.files | files}
            is_stored = await box.commit(old.model_copy(update=update))
            await box.refresh()
            if is_stored and len(uploads) == 1 and self._base_retry_at > -math.inf:
                self._emit(Warning("the mailbox has the base model", BASE_TOPIC, is_over=True))
            if is_stored:
                return True
        raise SwarmError("other peers keep replacing its content")

    async def _deposit(self, run: RunConfig, *, is_last: bool) -> None:
        assert self._box is not None
        began = time.monotonic()
        for _ in range(COMMIT_TRIES):
            snapshot = await self._upload(run, is_last=is_last)
            if snapshot is None:
                return
            is_stored = await self._box.commit(snapshot)
            await self._look()
            if is_stored:
                self._interval_s = max(DEPOSIT_S, (time.monotonic() - began) / DEPOSIT_TIME_SHARE)
                return
        raise SwarmError("other peers keep replacing its content")

    async def _upload(self, run: RunConfig, *, is_last: bool) -> RunSnapshot | None:
        """Upload what is newer here, and return the snapshot with it. None: nothing is."""
        assert self._box is not None
        old = self.snapshot
        own = await asyncio.to_thread(newest_model, self._store, Wanted(run.fragments, is_whole=True))
        own_progress = StateProgress.of(own) if own.states else None
        progress = old.progress if old is not None else None
        files = dict(old.files) if old is not None else {}
        if own.states and _state_files(files) == self._damaged:
            progress = None  # once it is replaced, a friend who is further deposits a good copy
        blobs, outdated, _ = await self._text_changes(run)
        files = {name: file for name, file in files.items() if name not in outdated}
        is_ahead = own_progress is not None and own_progress.is_ahead_of(progress)
        # the last validation comes after the last checkpoint, which may have been deposited already
        is_own = is_last and old is not None and old.signer == self._network.peer_id
        if own.checkpoint is not None and (is_ahead or (is_own and own_progress == progress)):
            with_scores = shares_scores(run, self._store)
            bundle = await asyncio.to_thread(pack, self._store, run, own.checkpoint, with_scores=with_scores)
            blobs |= bundle | await asyncio.to_thread(object_blobs, self._store, bundle)
            progress = own_progress
            files = {name: file for name, file in files.items() if name.partition("/")[0] not in BUNDLE_GROUPS}
        stored = await asyncio.to_thread(stored_progress, self._store, run)
        if stored.is_stopped or stored.is_complete:  # the next run may need the room
            files = {name: file for name, file in files.items() if not name.startswith(base_files.BASE_GROUP)}
        known = old.amendment if old is not None else None
        amendment = await asyncio.to_thread(load_amendment, self._store)
        amendment = amendment if amendment is not None and _is_newer(amendment, known) else known
        if _withholds_text(amendment):
            files = {name: file for name, file in files.items() if not _has_rows(name)}
            blobs = {name: blob for name, blob in blobs.items() if not _has_rows(name)}
        if progress is None or not (blobs or outdated or amendment != known or self._has_withheld_text()):
            return None
        if len(files) + len(blobs) > MAX_SNAPSHOT_FILES:
            raise too_large_for_mailbox()
        if is_last and is_ahead:
            self._emit(Check("mailbox", f"leaving the model after {format_count(progress.tokens)} tokens there", 0.0))
        return RunSnapshot(
            ticket=self._network.membership.ticket,
            config=canonical_json(run).decode(),
            amendment=amendment,
            progress=progress,
            files=files | await self._box.upload(blobs),
        )

    def _cleaner_of(self, run: RunConfig) -> ChunkCleaner:
        self._cleaner = self._cleaner or ChunkCleaner(run, self._network.keypair)
        return self._cleaner

    async def _text_changes(self, run: RunConfig) -> TextChanges:
        folder = text_folder(self._store, run)
        return await asyncio.to_thread(text_changes, folder, self._cleaner_of(run), self.snapshot)

    async def _clean_text(self, box: RunBox) -> bool:
        """Replace the chunks with access tokens in a box of an earlier release. Returns whether newcomers may read it
        now. Until the next look, a failure only keeps them out."""
        old = self.snapshot
        if old is None or not old.group("text"):
            return True
        text = await self._text_changes(old.run(self._store.run_id))
        if text.outdated:
            try:
                cleaned = await box.upload({name: blob for name, blob in text.uploads.items() if name in text.outdated})
                files = {name: file for name, file in old.files.items() if name not in text.outdated} | cleaned
                update = {"ticket": self._network.membership.ticket, "files": files}
                if not await box.commit(old.model_copy(update=update)):
                    return False
            except PeerRefused:
                return False
            await box.refresh()
        return text.has_all or self._network.peer_id == self._network.membership.owner

    @contextlib.contextmanager
    def _reporting(self, what: str, risk: str = "training apart can lose work") -> Iterator[None]:
        """Turn a failure into a warning. A rendezvous peer that has never answered may have no mailbox; the
        `reachable` line reports that one."""
        try:
            yield
        except (SwarmError, OSError) as error:
            self._changed_at = time.monotonic()  # an attempt reads the whole checkpoint, so the next one waits
            if self._is_found:
                self._report(f"the mailbox {what}, so {risk}: {_reason(error)}")

    def _report(self, problem: str) -> None:
        if problem != self.problem:
            self.problem = problem
            self._emit(Warning(problem or "the mailbox works again", MAILBOX_TOPIC, is_over=not problem))


def _has_rows(name: str) -> bool:
    """Whether a file of a snapshot goes when the text is withheld. Scores quote held-out rows, and the best checkpoint
    is of no use without its score."""
    return name.partition("/")[0] in ("text", BEST, NOTES) and name != note_name(RunStore.names)


def _state_files(files: Mapping[str, SealedFile]) -> dict[str, SealedFile]:
    return {name: file for name, file in files.items() if name.partition("/")[0] in BUNDLE_GROUPS}


def _reason(error: SwarmError | OSError) -> str:
    return printable(" ".join((error.summary if isinstance(error, SwarmError) else str(error)).split()))


def _withholds_text(amendment: Amendment | None) -> bool:
    return amendment is not None and amendment.changes.withholds_text


def _is_newer(amendment: Amendment, other: Amendment | None) -> bool:
    return other is None or amendment.changes.number > other.changes.number
