"""Delivers a member's newest checkpoint of a private run to that run's owner, whichever run the two are in now.

    stored_state   {ticket}                  ->  the member's own ticket, its progress, and the sizes of its files
    stored_piece   {ticket, name, offset}    ->  up to 1 MiB of one file

The ticket, which is the owner's or its guest's, selects the run. The files are those of a deposit in a mailbox.
The member keeps them until the next `stored_state`, and the owner keeps their chunks, so either may be restarted.
"""

import asyncio
import contextlib
import json
import logging
import re
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field

from swarm.config import RunConfig
from swarm.errors import BadMessage, HomeError, NetworkError, PeerRefused, SwarmError, one_line
from swarm.events import Check, Event, Warning
from swarm.host import operations
from swarm.host.files import atomic_write, remove_folder
from swarm.host.home import Home
from swarm.host.partial_file import PartialFile, even_chunks, remove_other_files
from swarm.host.saved_run import saved_run, saved_runs
from swarm.host.store.adoption import Adopted, DamagedCheckpoint
from swarm.host.store.checkpoints import MANIFEST
from swarm.host.store.entries import UNREADABLE
from swarm.host.store.run_store import RunStore, scratch_folder
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, Ticket, decode, encode
from swarm.network.chunk_transfer import LARGE_BYTES, FileDownload, Patience, require_room
from swarm.network.mailbox.server import PIECE_CALLS
from swarm.network.mailbox.store import MAX_INDEX_BYTES, PIECE_BYTES
from swarm.network.network import Network
from swarm.network.progress_exchange import RemoteStallTimer
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import Strict, parse
from swarm.participant.contacts.access_file import load_access
from swarm.participant.mailbox import snapshot_files
from swarm.participant.mailbox.snapshot import SnapshotFileName, StateProgress
from swarm.train.storage.left_histories import export_command
from swarm.units import printable

DELIVERY_CALL_S = 120.0
STAGING_S = 86_400.0
"""The wait for a member's checkpoint ends much sooner if that stands still"""
DELIVERY_POLL_S = 1.0
ASK_AGAIN_S = 600.0

_Size = Annotated[int, Field(ge=0, lt=2**53)]

log = logging.getLogger(__name__)


class _Request(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    name: SnapshotFileName = "checkpoint/manifest.json"
    offset: _Size = 0


class _StoredState(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    progress: StateProgress
    sizes: dict[SnapshotFileName, _Size]


class DeliveryServer:
    """The member's side. `write_checkpoint` saves the run that the peer is training."""

    def __init__(self, home: Home, write_checkpoint: Callable[[], object]) -> None:
        self._home = home
        self._write_checkpoint = write_checkpoint
        self._staging = threading.Lock()

    def serve(self, endpoint: Endpoint) -> None:
        endpoint.register_handler("stored_state", self._on_state, rate=PIECE_CALLS)
        endpoint.register_handler("stored_piece", self._on_piece, rate=PIECE_CALLS, steady=True)

    async def _on_state(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, await asyncio.to_thread(self._stage, link.peer_id, parse(_Request, header))

    async def _on_piece(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, await asyncio.to_thread(self._read, link.peer_id, parse(_Request, header))

    def _stage(self, caller: str, request: _Request) -> bytes:
        preparing = operations.track("preparing the model for its owner", topic=operations.CHECKPOINT)
        with self._run_of(caller, request) as (run, store), self._staging, preparing:
            if run.run_id == self._home.last_run_id:
                self._write_checkpoint()
            newest = store.newest_checkpoint(run)
            if newest is None or not newest.is_whole:
                return b""
            shutil.rmtree(store.delivery, ignore_errors=True)
            store.delivery.mkdir(mode=0o700)
            paths = snapshot_files.stage_state(store, run, newest, store.delivery)
            sizes = {name: path.stat().st_size for name, path in paths.items()}
            ticket = load_access(store).ticket
            state = _StoredState(ticket=ticket, progress=snapshot_files.progress_of(newest), sizes=sizes)
            return state.model_dump_json().encode()

    def _read(self, caller: str, request: _Request) -> bytes:
        with self._run_of(caller, request) as (_, store), open(store.delivery / request.name, "rb") as file:
            file.seek(request.offset)
            return file.read(PIECE_BYTES)

    @contextlib.contextmanager
    def _run_of(self, caller: str, request: _Request) -> Iterator[tuple[RunConfig, RunStore]]:
        """All failures get one answer, which reveals neither local paths nor the runs of other owners."""
        with contextlib.suppress(SwarmError, OSError):
            ticket = decode(request.ticket)[0]
            ticket.check_dates(time.time())
            run = saved_run(self._home, ticket.run_id)
            if ticket.holder == caller and ticket.chain in ((), ("guest",)) and _is_private_run_of(ticket.owner, run):
                yield run, self._home.run_store(run.run_id)
                return
        raise PeerRefused("this peer has no such run of yours")


async def fetch_further_state(endpoint: Endpoint, member: str, run: RunConfig, store: RunStore, *, ticket: str) -> str:
    """Install the member's checkpoint in the run's `store` if it is further. Returns a description of it for the user,
    which is empty otherwise. Raises SwarmError."""
    if (await asyncio.to_thread(store.progress, run)).is_final:
        return ""
    delivery = _Delivery(_Member(endpoint, member, ticket), run, store)
    try:
        earlier = await delivery.finish_earlier()
        with contextlib.suppress(DamagedCheckpoint):
            return await delivery.fetch_newest() or earlier
        return await delivery.fetch_newest() or earlier  # the member prepares its files anew
    except OSError as error:
        raise HomeError(f"cannot write to {store.folder}", why=one_line(error)) from None


@dataclass(frozen=True)
class _Member:
    endpoint: Endpoint
    peer_id: str
    ticket: str

    async def call(self, method: str, deadline_s: float, **header: Any) -> bytes:
        header["ticket"] = self.ticket
        answer = await self.endpoint.call(
            self.peer_id, method, header, deadline_s=deadline_s, max_answer=MAX_INDEX_BYTES
        )
        return answer[1]

    async def prepare_files(self) -> bytes:
        """The answer to `stored_state`, for which the member first writes a checkpoint."""
        timer = RemoteStallTimer(self.endpoint, self.peer_id, operations.CHECKPOINT)
        answer = asyncio.ensure_future(self.call("stored_state", STAGING_S))
        try:
            with operations.track("waiting for the friend's checkpoint"):
                while not (await asyncio.wait([answer], timeout=DELIVERY_POLL_S))[0]:
                    if await timer.has_stalled():
                        raise NetworkError(f"its checkpoint has not advanced for {operations.STALL_S:.0f} s")
            return answer.result()
        finally:
            await cancel_and_wait([answer])


class _Pieces(FileDownload):
    window = 2

    def __init__(self, member: _Member, files: Mapping[str, PartialFile]) -> None:
        """`files`: by their names in the parcel. Equal ones are fetched once."""
        self._member = member
        self._names = {file.key: name for name, file in files.items()}
        super().__init__([files[name] for name in self._names.values()])

    async def request_part(self, source: str, file: PartialFile, part: int) -> bytes:
        await asyncio.sleep(self.window / PIECE_CALLS.per_s)
        name = self._names[file.key]
        return await self._member.call("stored_piece", DELIVERY_CALL_S, name=name, offset=file.spans[part].start)

    async def fetch(self, patience: Patience) -> None:
        with operations.track("receiving a friend's model", self.num_bytes, operations.TRANSFERRED):
            await self.resume()
            await patience.repeat(lambda: self.attempt([self._member.peer_id], patience.on_progress))


class _Delivery:
    """The owner's side. Its methods return the description of a model that was installed, or an empty string."""

    def __init__(self, member: _Member, run: RunConfig, store: RunStore) -> None:
        self._member = member
        self._run = run
        self._store = store
        self._folder = store.partial / "from-member"
        self._offer_file = self._folder / f"offer-{member.peer_id}"

    async def finish_earlier(self) -> str:
        """A member that trains has other files at each request, so an interrupted delivery is completed first."""
        with contextlib.suppress(FileNotFoundError, PeerRefused, BadMessage, DamagedCheckpoint):
            return await self._receive(self._offer_file.read_bytes(), is_resumed=True)
        return ""

    async def fetch_newest(self) -> str:
        answer = await self._member.prepare_files()
        return await self._receive(answer, is_resumed=False) if answer else ""

    async def _receive(self, answer: bytes, *, is_resumed: bool) -> str:
        store = self._store
        offer = parse(_StoredState, parse_json(answer))
        members = Membership()
        members.enter(self._run, load_access(store))
        refusal = members.admit(self._member.peer_id, offer.ticket)
        if refusal or not await asyncio.to_thread(snapshot_files.wants_state, store, self._run, offer.progress):
            if is_resumed:
                remove_folder(self._folder)
            return ""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        total = sum(offer.sizes.values())
        require_room(self._folder, total - sum(path.stat().st_size for path in self._folder.iterdir()))
        patience = Patience(is_large=total >= LARGE_BYTES)
        manifests = self._files({name: size for name, size in offer.sizes.items() if name.endswith(f"/{MANIFEST}")}, {})
        await _Pieces(self._member, manifests).fetch(patience)
        hashes = _listed_hashes(manifests)
        files = self._files({name: size for name, size in offer.sizes.items() if name not in manifests}, hashes)
        if is_resumed and not any(file.path.exists() for file in files.values()):
            return ""  # the member has prepared other files since
        atomic_write(self._offer_file, answer)
        parcel = manifests | files
        remove_other_files(self._folder, [self._offer_file.name, *(file.key for file in parcel.values())])
        await _Pieces(self._member, files).fetch(patience)
        adopted = await asyncio.to_thread(self._install, parcel)
        kept = f". Your previous one is kept: {export_command(adopted.kept)}" if adopted.kept else ""
        return f"the model of {self._run.run_id} after {offer.progress.tokens:,} tokens{kept}"

    def _files(self, sizes: Mapping[str, int], hashes: Mapping[str, str]) -> dict[str, PartialFile]:
        """A file without a known hash gets a random key, and so is never continued."""
        return {
            name: PartialFile(self._folder, hashes.get(name) or secrets.token_hex(8), even_chunks(size, PIECE_BYTES))
            for name, size in sizes.items()
        }

    def _install(self, files: Mapping[str, PartialFile]) -> Adopted:
        with scratch_folder(self._store.delivery) as stage:
            for name, file in files.items():
                file.link_to(stage / name)
            return snapshot_files.install_download(self._store, self._run, stage, self._folder)


def _listed_hashes(manifests: Mapping[str, PartialFile]) -> dict[str, str]:
    """The SHA-256 of the checkpoints' files, by their names in the parcel."""
    hashes = {}
    for name, file in manifests.items():
        with contextlib.suppress(*UNREADABLE):  # the adoption refuses it
            for listed, sha256 in dict(json.loads(file.path.read_bytes())["files"]).items():
                if re.fullmatch("[0-9a-f]{64}", sha256):
                    hashes[name.removesuffix(MANIFEST) + listed] = sha256
    return hashes


async def collect_earlier_runs(
    network: Network, home: Home, current: RunConfig, emit: Callable[[Event], None], banned: Callable[[], list[str]]
) -> None:
    """Ask each peer of the `current` run for this owner's other runs, until cancelled. `banned()`: ids not to ask."""
    stored, ask_at = await asyncio.to_thread(saved_runs, home.path), dict[str, float]()
    earlier = [run for run in stored if run.run_id != current.run_id and _is_private_run_of(network.peer_id, run)]
    while earlier:
        for member, status in network.directory.alive().items():
            has_joined = bool(status.serving) or status.leaving
            if not has_joined or time.monotonic() < ask_at.get(member, 0.0) or member in banned():
                continue
            ask_at[member], name = time.monotonic() + ASK_AGAIN_S, printable(status.name)
            for run in (one for one in earlier if home.run_folder(one.run_id, make=False).is_dir()):
                folder = home.run_folder(run.run_id, make=False)
                ticket = encode(Ticket(run_id=run.run_id, owner=network.peer_id))
                try:
                    if model := await fetch_further_state(
                        network.endpoint, member, run, RunStore(folder), ticket=ticket
                    ):
                        emit(Check("result", f"{name} has delivered {model}", 0.0))
                except PeerRefused as error:  # it was not in that run
                    log.debug("%s does not deliver %s: %s", name, run.run_id, error)
                except SwarmError as error:
                    emit(Warning(f"cannot get {name}'s copy of {run.run_id}, which may be further: {error.summary}"))
        await asyncio.sleep(DELIVERY_POLL_S)


def _is_private_run_of(owner: str, run: RunConfig) -> bool:
    return run.is_private and run.access is not None and run.access.owner == owner
