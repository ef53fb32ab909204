"""Delivers a member's newest checkpoint of a private run to that run's owner, whichever run the two are in now.

    stored_state   {ticket}                  ->  the member's own ticket, its progress, and the sizes of its files
    stored_piece   {ticket, name, offset}    ->  up to 1 MiB of one file

The ticket, which is the owner's or its guest's, selects the run. The files are those of a deposit in a mailbox.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from swarm.config import RunConfig
from swarm.errors import BadMessage, DiskFull, HomeError, PeerRefused, SwarmError, one_line
from swarm.events import Check, Event, Warning
from swarm.host.home import Home
from swarm.host.saved_run import saved_run, saved_runs
from swarm.host.store.adoption import DamagedCheckpoint
from swarm.host.store.run_store import RunStore, scratch_folder
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, Ticket, decode, encode
from swarm.network.mailbox.server import PIECE_CALLS
from swarm.network.mailbox.store import MAX_INDEX_BYTES, PIECE_BYTES
from swarm.network.network import Network
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import Strict, parse
from swarm.participant.contacts.access_file import load_access
from swarm.participant.mailbox import snapshot_files
from swarm.participant.mailbox.snapshot import SnapshotFileName, StateProgress
from swarm.train.storage.left_histories import export_command
from swarm.train.storage.state_file import free_bytes
from swarm.units import format_bytes, printable

DELIVERY_CALL_S = 120.0
DELIVERY_POLL_S = 1.0
ASK_AGAIN_S = 600.0

_Call = Callable[..., Awaitable[bytes]]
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

    def serve(self, endpoint: Endpoint) -> None:
        endpoint.register_handler("stored_state", self._on_state, rate=PIECE_CALLS)
        endpoint.register_handler("stored_piece", self._on_piece, rate=PIECE_CALLS, steady=True)

    async def _on_state(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, await asyncio.to_thread(self._stage, link.peer_id, parse(_Request, header))

    async def _on_piece(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, await asyncio.to_thread(self._read, link.peer_id, parse(_Request, header))

    def _stage(self, caller: str, request: _Request) -> bytes:
        with self._run_of(caller, request) as (run, store):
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

    async def call(method: str, **header: Any) -> bytes:
        await asyncio.sleep(1 / PIECE_CALLS.per_s)
        header["ticket"] = ticket
        return (await endpoint.call(member, method, header, deadline_s=DELIVERY_CALL_S, max_answer=MAX_INDEX_BYTES))[1]

    if (await asyncio.to_thread(store.progress, run)).is_final:
        return ""
    try:
        with contextlib.suppress(DamagedCheckpoint):
            return await _fetch_once(call, member, run, store)
        return await _fetch_once(call, member, run, store)  # the member prepares its files anew
    except OSError as error:
        raise HomeError(f"cannot write to {store.folder}", why=one_line(error)) from None


async def _fetch_once(call: _Call, member: str, run: RunConfig, store: RunStore) -> str:
    answer = await call("stored_state")
    if not answer:
        return ""
    offer = parse(_StoredState, parse_json(answer))
    members = Membership()
    members.enter(run, load_access(store))
    refusal = members.admit(member, offer.ticket)
    if refusal or not await asyncio.to_thread(snapshot_files.wants_state, store, run, offer.progress):
        return ""
    with scratch_folder(store.delivery) as stage:
        if (total := sum(offer.sizes.values())) > free_bytes(stage):
            raise DiskFull(f"the disk has no room for {format_bytes(total)}")
        for name, size in offer.sizes.items():
            await _download(call, name, size, stage / name)
        adopted = await asyncio.to_thread(snapshot_files.install_state, store, run, stage)
    kept = f". Your previous one is kept: {export_command(adopted.kept)}" if adopted.kept else ""
    return f"the model of {run.run_id} after {offer.progress.tokens:,} tokens{kept}"


async def _download(call: _Call, name: str, size: int, path: Path) -> None:
    path.parent.mkdir(exist_ok=True)
    with open(path, "wb") as file:
        for offset in range(0, size, PIECE_BYTES):
            piece = await call("stored_piece", name=name, offset=offset)
            if len(piece) != min(PIECE_BYTES, size - offset):
                raise BadMessage("a file does not have its announced size")
            await asyncio.to_thread(file.write, piece)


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
                except PeerRefused as error:  # it was not in that run, or has an earlier release
                    log.debug("%s does not deliver %s: %s", name, run.run_id, error)
                except SwarmError as error:
                    emit(Warning(f"cannot get {name}'s copy of {run.run_id}, which may be further: {error.summary}"))
        await asyncio.sleep(DELIVERY_POLL_S)


def _is_private_run_of(owner: str, run: RunConfig) -> bool:
    return run.is_private and run.access is not None and run.access.owner == owner
