"""Forwards a link between two peers that cannot connect to each other, and that are both connected to this one.

    asker -- forward(other) --> forwarder -- offer(asker, token) --> other
          <-- token -----------           <-- accepted -------------
    asker == stream, token ===> forwarder <=== stream, token ======= other

Both peers open their streams over the connections that they already have, so a forwarder never dials. It copies bytes
between the two streams, which are encrypted end to end (transport/tls.py). forwarded_links.py is the peers' side.

It reads a chunk only after the previous one was written, so a slow receiver slows the sender instead of filling this
peer's memory. Forwarded bytes count against the user's upload limit.
"""

import asyncio
import contextlib
import secrets
from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import Field

from swarm.errors import NetworkError, PeerRefused
from swarm.network.transport.connection_limits import network_of
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import PeerIdText, Strict, parse

FORWARD_PROTOCOL = "/swarm/forward/1"
FORWARD_REQUESTS = CallRate(10.0, burst=100)
RUN_PEER_CAPACITY, RENDEZVOUS_CAPACITY = 64, 384
"""The most links that are forwarded at once by a peer of a run, and by a rendezvous peer without a run"""
MAX_ASKED_BY_PEER, NETWORK_SHARE = 32, 0.5
"""Limits on the links of one peer, and on the share of the capacity for one IP network, since anyone can create new
peer ids"""
OFFER_S, ATTACH_S = 4.0, 10.0
"""The deadlines for the other peer's consent, and for both streams to arrive"""
FORWARD_IDLE_S = 120.0
"""A link is closed after this long without a forwarded byte. Links in use carry heartbeats"""
FORWARD_CHUNK_BYTES = 16 * 1024
"""Links alternate chunk by chunk. At the lowest upload limit a chunk delays another link's heartbeat by 0.35 s"""
TOKEN_BYTES = 16

_Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class ForwardRequest(Strict):
    peer_id: PeerIdText


class ForwardOffer(Strict):
    """Tells a peer how to attach to a forwarded link whose other end is `peer_id`."""

    peer_id: PeerIdText
    token: Annotated[str, Field(pattern=f"^[0-9a-f]{{{2 * TOKEN_BYTES}}}$")]


@dataclass
class _Circuit:
    """One forwarded link."""

    asker: Link
    other: Link
    streams: dict[str, _Stream] = field(default_factory=dict)
    is_attached: asyncio.Event = field(default_factory=asyncio.Event)
    active_at: float = 0.0

    @property
    def peer_ids(self) -> tuple[str, str]:
        return self.asker.peer_id, self.other.peer_id


class Forwarder:
    """The forwarding service of one peer. Use it only on the network's event loop."""

    def __init__(self, endpoint: Endpoint, *, capacity: int) -> None:
        self._endpoint = endpoint
        self._capacity = capacity
        self._circuits: dict[str, _Circuit] = {}
        """The forwarded links, by their tokens"""
        self._background = BackgroundTasks()

    def __len__(self) -> int:
        """The number of links that are forwarded now."""
        return len(self._circuits)

    async def start(self) -> None:
        await self._endpoint.p2p.add_binary_stream_handler(FORWARD_PROTOCOL, self._on_stream)
        self._endpoint.register_handler("forward", self._on_forward, rate=FORWARD_REQUESTS)
        self._endpoint.hints["forwards"] = 1

    async def _on_forward(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        wanted = parse(ForwardRequest, header).peer_id
        other = self._endpoint.direct_link(wanted)
        if other is None or other.is_silent or other.peer_id == link.peer_id or link.is_forwarded:
            raise PeerRefused(f"that peer is not connected here{self._endpoint.mismatches.remark(wanted)}")
        self._check_room(link)
        token = secrets.token_hex(TOKEN_BYTES)
        circuit = self._circuits[token] = _Circuit(link, other)
        try:
            await other.call("offer", ForwardOffer(peer_id=link.peer_id, token=token).model_dump(), deadline_s=OFFER_S)
        except BaseException as error:
            self._close(token)
            if isinstance(error, NetworkError):
                raise PeerRefused(f"that peer did not accept the link: {error.summary}") from None
            raise
        self._background.spawn(self._forward(token, circuit))
        return ForwardOffer(peer_id=other.peer_id, token=token).model_dump(), b""

    def _check_room(self, asker: Link) -> None:
        askers = [circuit.asker for circuit in self._circuits.values()]
        network = network_of(asker.observed_maddr)
        of_network = sum(network_of(link.observed_maddr) == network for link in askers) if network else 0
        if len(askers) >= self._capacity:
            raise PeerRefused(f"it already forwards {self._capacity} links, which is its limit")
        if sum(link.peer_id == asker.peer_id for link in askers) >= MAX_ASKED_BY_PEER:
            raise PeerRefused(f"it forwards at most {MAX_ASKED_BY_PEER} links for one peer")
        if of_network >= NETWORK_SHARE * self._capacity:
            raise PeerRefused(f"it forwards at most {of_network} links for one network")

    async def _on_stream(self, info: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer_id = info.peer_id.to_base58()
        circuit = None
        if any(peer_id in one.peer_ids and peer_id not in one.streams for one in self._circuits.values()):
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                circuit = self._circuits.get((await asyncio.wait_for(reader.readexactly(TOKEN_BYTES), ATTACH_S)).hex())
        if circuit is None or peer_id not in circuit.peer_ids or peer_id in circuit.streams:
            writer.transport.abort()
            return
        circuit.streams[peer_id] = reader, writer
        if len(circuit.streams) == 2:
            circuit.is_attached.set()

    async def _forward(self, token: str, circuit: _Circuit) -> None:
        """Copy bytes until a stream ends, the link is idle, or one of the peers loses its own link to this one."""
        loop = asyncio.get_running_loop()
        tasks = list[asyncio.Task[Any]]()
        try:
            await asyncio.wait_for(circuit.is_attached.wait(), ATTACH_S)
            circuit.active_at = loop.time()
            one, other = circuit.streams.values()
            tasks += map(
                asyncio.create_task,
                (
                    self._copy(one[0], other[1], circuit),
                    self._copy(other[0], one[1], circuit),
                    circuit.asker.closed.wait(),
                    circuit.other.closed.wait(),
                ),
            )
            while (left_s := circuit.active_at + FORWARD_IDLE_S - loop.time()) > 0:
                done, _ = await asyncio.wait(tasks, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    break
        except TimeoutError:
            pass  # the peer that did attach sees its stream end
        finally:
            for task in tasks:
                task.cancel()
            self._close(token)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, circuit: _Circuit) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(FORWARD_CHUNK_BYTES):
                await self._endpoint.wait_to_forward(len(data))
                writer.write(data)
                await writer.drain()
                circuit.active_at = asyncio.get_running_loop().time()

    def _close(self, token: str) -> None:
        for _, writer in self._circuits.pop(token).streams.values():
            writer.transport.abort()

    async def stop(self) -> None:
        await self._background.stop()
