"""Delivers a member's newest checkpoint of a private run to that run's owner, whichever run the two are in now.

Each request has a ticket of the owner or of its guest, which selects the run. `refs` makes the member pack a bundle
(store/model_bundle.py), and only that bundle and its objects can be pulled. Both peers hold leases on the objects, so
either may be restarted. A member that cannot save its newest weights sends them from memory.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated

from pydantic import Field

from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.state_io import state_blob
from swarm.config import RunConfig
from swarm.errors import BadMessage, HomeError, NetworkError, PeerRefused, StateError, SwarmError, one_line
from swarm.events import Check, Event, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run, saved_runs
from swarm.host import operations
from swarm.host.blobs import Blob, open_blob, sha256_of
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, Ticket, decode, encode
from swarm.network.network import Network
from swarm.network.progress_exchange import RemoteStallTimer
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import Strict, parse
from swarm.peer.data.own_text import has_private_scores, shares_scores
from swarm.peer.invitations.access_file import load_access
from swarm.peer.participant_views import StateHolder
from swarm.store.garbage import RunObjects, open_objects
from swarm.store.model_bundle import (
    CHECKPOINT,
    DamagedCheckpoint,
    export_command,
    in_group,
    listed_objects,
    pack,
    wants_model,
)
from swarm.store.model_offer import StateProgress
from swarm.store.models import Wanted, newest_model, stored_progress
from swarm.store.objects import DELIVERY
from swarm.store.peer_bundle import MAX_OFFER_BYTES, BundleOffer, PeerBundleSource
from swarm.store.pull import CALL_S, join_files, pull_bundle, split_files
from swarm.store.references import Files, describe
from swarm.store.server import Header, ObjectSource
from swarm.units import printable

PACKING_S = 86_400.0
"""The wait for a member's checkpoint ends much sooner if that stands still"""
DELIVERY_POLL_S = 1.0
ASK_AGAIN_S = 600.0

log = logging.getLogger(__name__)


class _DeliveryRequest(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    digest: str = ""
    is_done: bool = False
    """The owner needs nothing more of the last offer"""


class _DeliveryOffer(BundleOffer):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    """The member's own"""


class DeliveryObjectSource(ObjectSource):
    """The member's side. `peer` is its part in the run that it is training now."""

    def __init__(self, home: Home, peer: StateHolder) -> None:
        super().__init__()
        self._home = home
        self._peer = peer
        self._packing = threading.Lock()
        self._in_memory: dict[str, dict[str, Blob]] = {}
        """For each run, what its last offer has that is in no file, by digest"""

    async def refs(self, link: Link, header: Header) -> Answer:
        return {}, await asyncio.to_thread(self._offer, link.peer_id, parse(_DeliveryRequest, header))

    async def find(self, link: Link, header: Header) -> Blob:
        return await asyncio.to_thread(self._offered, link.peer_id, parse(_DeliveryRequest, header))

    def _offer(self, caller: str, request: _DeliveryRequest) -> bytes:
        preparing = operations.track("preparing the model for its owner", topic=operations.CHECKPOINT)
        with self._run_of(caller, request) as (run, store), self._packing, preparing:
            self.forget_hashes()
            self._in_memory[run.run_id] = {}
            if request.is_done:
                RunObjects(store).release(DELIVERY)
                return b""
            if states := self._unsaved_states(run):
                bundle = in_group(CHECKPOINT, describe(states, run.fragments))
                self._in_memory[run.run_id] = {state.digest: state_blob(state) for state in states}
                tokens = sum(state.tokens for state in states) // len(states)
                progress = StateProgress(rollback=states[0].control.changes.rollback_number, tokens=tokens)
            else:
                objects = open_objects(store)
                newest = newest_model(store, Wanted(run.fragments))
                if newest.checkpoint is None or len(newest.states) < run.fragments:
                    return b""
                bundle = pack(store, run, newest.checkpoint, with_scores=shares_scores(run, store))
                objects.lease(DELIVERY, listed_objects(store, bundle).values())
                progress = StateProgress.of(newest)
            digest = sha256_of(content := join_files(bundle))
            self._in_memory[run.run_id][digest] = content
            sizes = {name: len(self._blob(run, store, one)) for name, one in listed_objects(store, bundle).items()}
            offer = _DeliveryOffer(ticket=load_access(store).ticket, progress=progress, bundle=digest, sizes=sizes)
            return offer.model_dump_json().encode()

    def _unsaved_states(self, run: RunConfig) -> Sequence[GlobalState]:
        """Write a checkpoint if the peer is training this run. If that fails, returns the whole model that it has."""
        try:
            with contextlib.suppress(StateError):  # its weights are damaged, so the last checkpoint is the newest
                if run.run_id == self._home.last_run_id:
                    self._peer.write_checkpoint()
        except HomeError:
            averager = self._peer.averager
            if averager is not None and len(states := averager.states()) == run.fragments:
                return states
        return []

    def _offered(self, caller: str, request: _DeliveryRequest) -> Blob:
        with self._run_of(caller, request) as (run, store):
            return self._blob(run, store, request.digest)

    def _blob(self, run: RunConfig, store: RunStore, digest: str) -> Blob:
        """Return an object of a delivery. Raises OSError unless it has been offered."""
        if (blob := self._in_memory.get(run.run_id, {}).get(digest)) is not None:
            return blob
        objects = RunObjects(store)
        if (DELIVERY, digest) not in objects.leases(DELIVERY):
            raise FileNotFoundError
        return open_blob(objects.path(digest))

    @contextlib.contextmanager
    def _run_of(self, caller: str, request: _DeliveryRequest) -> Iterator[tuple[RunConfig, RunStore]]:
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
    if (await asyncio.to_thread(stored_progress, store, run)).is_final:
        return ""
    delivery = _Delivery(endpoint, member, ticket, run, store)
    try:
        earlier = await delivery.finish_earlier()
        try:
            newest = await delivery.fetch_newest()
        except DamagedCheckpoint, BadMessage:
            newest = await delivery.fetch_newest()  # the member verifies and hashes its files anew
    except OSError as error:
        raise HomeError(f"cannot write to {store.folder}", why=one_line(error)) from None
    with contextlib.suppress(NetworkError):  # the member's lease also ends by itself
        await endpoint.call(member, "refs", {"kind": DELIVERY, "ticket": ticket, "is_done": True}, deadline_s=CALL_S)
    return newest or earlier


class _Delivery:
    """The owner's side. Its methods return the description of a model that was installed, or an empty string."""

    def __init__(self, endpoint: Endpoint, member: str, ticket: str, run: RunConfig, store: RunStore) -> None:
        self._endpoint = endpoint
        self._member = member
        self._which = {"kind": DELIVERY, "ticket": ticket}
        self._run = run
        self._store = store
        activity = "receiving a friend's model"
        self._source = PeerBundleSource(endpoint, member, self._which, holder="from-member", activity=activity)

    async def finish_earlier(self) -> str:
        """A member that trains has another model at each request, so an interrupted delivery is completed first."""
        with contextlib.suppress(KeyError, PeerRefused, BadMessage, DamagedCheckpoint):
            bundle = self._store.offer.read(split_files) or {}
            offer = parse(_DeliveryOffer, parse_json(bundle.pop(self._member)))
            if await self._is_wanted(offer):
                return await self._receive(offer, bundle)
            await asyncio.to_thread(RunObjects(self._store).release, self._source.holder)
            self._store.offer.delete()
        return ""

    async def fetch_newest(self) -> str:
        answer = await self._ask_for_offer()
        if not answer or not await self._is_wanted(offer := parse(_DeliveryOffer, parse_json(answer))):
            return ""
        bundle = await self._source.read_bundle(offer)
        await asyncio.to_thread(self._store.offer.write, join_files(bundle | {self._member: answer}))
        return await self._receive(offer, bundle)

    async def _ask_for_offer(self) -> bytes:
        """The member first writes a checkpoint."""
        timer = RemoteStallTimer(self._endpoint, self._member, operations.CHECKPOINT)
        call = self._endpoint.call(self._member, "refs", self._which, deadline_s=PACKING_S, max_answer=MAX_OFFER_BYTES)
        answer = asyncio.ensure_future(call)
        try:
            with operations.track("waiting for the friend's checkpoint"):
                while not (await asyncio.wait([answer], timeout=DELIVERY_POLL_S))[0]:
                    if await timer.has_stalled():
                        raise NetworkError(f"its checkpoint has not advanced for {operations.STALL_S:.0f} s")
            return answer.result()[1]
        finally:
            await cancel_and_wait([answer])

    async def _is_wanted(self, offer: _DeliveryOffer) -> bool:
        members = Membership()
        members.enter(self._run, load_access(self._store))
        refusal = members.admit(self._member, offer.ticket)
        return not refusal and await asyncio.to_thread(wants_model, self._store, self._run, offer.progress.rank)

    async def _receive(self, offer: _DeliveryOffer, bundle: Files) -> str:
        run = self._run
        store = self._store
        self._source.sizes = offer.sizes
        adopted = await pull_bundle(store, run, bundle, self._source, with_scores=not has_private_scores(run, store))
        store.offer.delete()
        kept = f". Your previous one is kept: {export_command(adopted.kept)}" if adopted.kept else ""
        return f"the model of {run.run_id} after {offer.progress.tokens:,} tokens{kept}"


async def collect_earlier_runs(
    network: Network, home: Home, current: RunConfig, emit: Callable[[Event], None], banned: Callable[[], list[str]]
) -> None:
    """Ask each peer of the `current` run for this owner's other runs, until cancelled. `banned()`: ids not to ask."""
    stored = await asyncio.to_thread(saved_runs, home.path)
    ask_at = dict[str, float]()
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
