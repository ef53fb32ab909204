"""What the scripts of a run have observed about their loops: the orders of their batches, and the length of an epoch.

A peer sends its notes to the live peers when they change, and gets theirs in return. The file also travels with the
model (store/model_bundle.py), so friends who take turns have it too. Notes can end a script with an error, so they are
taken only from peers that the run trusts.
"""

import asyncio
import contextlib
import threading
from typing import Annotated, Any

from pydantic import Field

from swarm.config import RunConfig
from swarm.errors import NetworkError
from swarm.home.entries import StoredFile
from swarm.network.network import Network
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import frames, records
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import MAX_TOKENS, PeerIdText, Strict

MAX_PASSES, MAX_TRACKS, HASH_BYTES = 128, 4, 3
MAX_NOTES, MAX_BYTES = 16, 2**17
DEADLINE_S = 10.0

Track = Annotated[list[Annotated[int, Field(ge=0, lt=256**HASH_BYTES)]], Field(max_length=MAX_PASSES)]


class BatchOrder(Strict):
    """The first rows that one start of a script has read (batch_order.py)."""

    peer_id: PeerIdText
    start: Annotated[int, Field(ge=0, le=MAX_TOKENS)]
    """The run's position at that start"""
    tracks: Annotated[list[Track], Field(min_length=1, max_length=MAX_TRACKS)]
    steps: Annotated[int, Field(ge=0, le=MAX_TOKENS)]
    """The steps of its loop so far"""
    has_come_round: bool = False
    """Whether the loop has begun a second pass over its data"""
    is_divided: bool = False
    """Whether it reads only its share (batch_share.py)"""

    @property
    def passes(self) -> int:
        return len(self.tracks[0])


class Notes(Strict):
    orders: Annotated[list[BatchOrder], Field(max_length=MAX_NOTES)] = []
    epochs: Annotated[
        dict[Annotated[str, Field(max_length=200)], Annotated[float, Field(ge=0, le=MAX_TOKENS)]],
        Field(max_length=MAX_NOTES),
    ] = {}
    """`SwarmSchedule.epochs`, by the name of the scheduler"""

    def merged(self, newer: Notes) -> Notes:
        """These notes together with others. Of too many orders, the oldest and the newest ones are kept."""
        by_age = sorted([*self.orders, *newer.orders], key=lambda order: (order.start, order.steps))
        orders = list({(order.peer_id, order.start): order for order in by_age}.values())
        del orders[MAX_NOTES // 2 : -MAX_NOTES // 2]
        epochs = list((self.epochs | newer.epochs).items())
        return Notes(orders=orders, epochs=dict(epochs[-MAX_NOTES:]))


class LoopNotes:
    """One peer's copy of the notes. Its methods are for the training thread."""

    def __init__(self, run: RunConfig, network: Network, file: StoredFile) -> None:
        self._run = run
        self._network = network
        self._file = file
        self._lock = threading.Lock()
        self.known = file.read(Notes.model_validate_json) or Notes()
        network.endpoint.register_handler("loop_notes", self._answer, rate=CallRate(1, burst=16), max_body=MAX_BYTES)

    def add(self, notes: Notes) -> None:
        """Store these notes, without sending them."""
        with self._lock:
            merged = self.known.merged(notes)
            if merged != self.known:
                self.known = merged
                self._file.write_soon(merged.model_dump_json())

    def publish(self, notes: Notes) -> None:
        """Store these notes, and send them in the background."""
        self.add(notes)
        self._network.submit(self._exchange())

    def fetch(self) -> None:
        """Wait for the notes of the live peers."""
        self._network.run(self._exchange())

    async def _exchange(self) -> None:
        trainers = [peer_id for peer_id, status in self._network.directory.alive().items() if status.held()]
        await asyncio.gather(*(self._ask(peer_id) for peer_id in trainers if self._is_worth_asking(peer_id)))

    def _is_worth_asking(self, peer_id: str) -> bool:
        return self._run.trusts(peer_id) or self._run.trusts(self._network.peer_id)

    async def _ask(self, peer_id: str) -> None:
        with contextlib.suppress(NetworkError):
            _, answer = await self._network.endpoint.call(
                peer_id, "loop_notes", body=self._content(), deadline_s=DEADLINE_S, max_answer=MAX_BYTES
            )
            await self._receive(peer_id, answer)

    async def _answer(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        await self._receive(link.peer_id, body)
        return {}, self._content()

    async def _receive(self, peer_id: str, content: bytes) -> None:
        if self._run.trusts(peer_id):
            await asyncio.to_thread(self.add, records.parse(Notes, frames.parse_json(bytes(content))))

    def _content(self) -> bytes:
        """Hashes of rows tell a little about the data, so they are sent only if others would use them."""
        notes = self.known if self._run.trusts(self._network.peer_id) else Notes()
        return notes.model_dump_json().encode()
