"""Finds a peer's addresses by its id, since hivemind's DHT names peers without them.

Like p2pd, this exchanges addresses with libp2p's identify protocol, and looks peers up with the FIND_NODE request of
libp2p's own DHT (https://github.com/libp2p/specs: identify, kad-dht). Every address passes the dial guard.
"""

import contextlib
import functools
import hashlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import trio
from base58 import b58decode, b58encode
from hivemind.utils.multiaddr import Multiaddr
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.kad_dht.pb.kademlia_pb2 import Message

from swarm.network.transport.dial_guard import allowed_maddrs, own_addresses
from swarm.network.transport.py_libp2p.connection import Connection, Stream
from swarm.network.transport.py_libp2p.host import REQUEST_S, Host
from swarm.network.wire.interfaces import IpAddress
from swarm.network.wire.maddr import is_public, ranked

IDENTIFY, KADEMLIA = "/ipfs/id/1.0.0", "/ipfs/kad/1.0.0"
NEAREST = 20
"""Peers in one answer, and the number of nearest peers that a look-up must have asked"""
ASKED_AT_ONCE = 10
MAX_ASKED = 60
MAX_CONTACTS = 4096
MAX_MADDRS = 8
"""The most addresses of one peer"""
MAX_MADDRS_READ = 32
MAX_REQUEST_BYTES = 1024
MAX_ANSWER_BYTES = 64 * 1024
MAX_PEER_ID_BYTES = 42
ASK_S = 8.0
REFRESH_S = 600.0


@dataclass(frozen=True)
class _Contact:
    maddrs: list[str]
    is_server: bool
    """Whether it answers look-ups"""


class Routing:
    def __init__(self, host: Host, own_maddrs: Callable[[], list[str]], *, shares_contacts: bool) -> None:
        self._host = host
        self.own_maddrs = own_maddrs
        self._shares_contacts = shares_contacts
        self._contacts: dict[str, _Contact] = {}
        """Peers that were connected, the most recent last"""
        self._dialed_at: list[str] = []
        """The public address at which the latest caller has reached this peer, such as a port that a router forwards"""
        self._has_server = trio.Event()
        host.on_connected = lambda connection: connection.tasks.spawn(self._identify, connection)
        host.add_handler(IDENTIFY, self._on_identify)
        if shares_contacts and own_maddrs():
            host.add_handler(KADEMLIA, self._on_find_node)
            host.tasks.spawn(self._meet_neighbors)

    async def reach(self, peer_id: str) -> Connection:
        """A connection to a peer that is known only by its id. Raises ConnectionError."""
        contact = self._contacts.get(peer_id)
        try:
            return await self._host.connect(peer_id, contact.maddrs if contact else [])
        except ConnectionError as error:
            if self._shares_contacts and peer_id != self._host.peer_id:
                await self._look_up(peer_id)
            if connection := self._host.connection_to(peer_id):
                return connection
            raise ConnectionError(str(error) if contact else "routing: not found") from None

    async def _identify(self, connection: Connection) -> None:
        with trio.fail_after(REQUEST_S):
            told = Identify.FromString(await self._host.ask(connection, IDENTIFY, None, limit=MAX_ANSWER_BYTES))
        maddrs = _guarded(told.listen_addrs, connection)
        if connection.tcp.is_initiator:
            maddrs = list(dict.fromkeys([connection.tcp.maddr, *maddrs]))[:MAX_MADDRS]
        elif observed := list(filter(is_public, _guarded([told.observed_addr], connection))):
            self._dialed_at = observed
        self._contacts.pop(connection.peer_id, None)
        self._contacts[connection.peer_id] = _Contact(maddrs, is_server=KADEMLIA in told.protocols)
        if len(self._contacts) > MAX_CONTACTS:
            connected = {one.peer_id for one in self._host.connections}
            del self._contacts[next(one for one in self._contacts if one not in connected)]
        if KADEMLIA in told.protocols:
            self._has_server.set()

    async def _on_identify(self, stream: Stream) -> None:
        answer = Identify(
            listen_addrs=_encoded([*self.own_maddrs(), *self._dialed_at]),
            observed_addr=Multiaddr(stream.connection.tcp.maddr).to_bytes(),
            protocols=self._host.protocols,
        )
        await stream.write_message(answer.SerializeToString())

    async def _on_find_node(self, stream: Stream) -> None:
        while True:  # p2pd keeps the stream for further requests
            request = Message.FromString(await stream.read_message(MAX_REQUEST_BYTES))
            answer = Message(type=request.type)
            if request.type == Message.FIND_NODE:
                connected = {one.peer_id for one in self._host.connections} - {stream.connection.peer_id}
                wanted = b58encode(request.key[:MAX_PEER_ID_BYTES]).decode()
                known = {wanted} & self._contacts.keys() | connected & self._servers().keys()
                for peer_id in _by_distance(known, request.key)[:NEAREST]:
                    answer.closerPeers.add(id=b58decode(peer_id), addrs=_encoded(self._contacts[peer_id].maddrs))
            await stream.write_message(answer.SerializeToString())

    async def _meet_neighbors(self) -> None:
        """A look-up for this peer ends at the peers with the nearest ids, so these have to know it."""
        await self._has_server.wait()
        while True:
            await self._look_up(self._host.peer_id)
            await trio.sleep(REFRESH_S)

    async def _look_up(self, wanted: str) -> None:
        """Ask ever nearer peers, until `wanted` is connected or the nearest ones have all answered."""
        key = b58decode(wanted)
        request = Message(type=Message.FIND_NODE, key=key).SerializeToString()
        connected = {one.peer_id for one in self._host.connections}
        servers = self._servers()
        unidentified = connected - self._contacts.keys()
        candidates = {one: servers.get(one, []) for one in connected & servers.keys() | unidentified} or servers
        asked = {wanted, self._host.peer_id}

        async def ask(peer_id: str, maddrs: list[str], batch: trio.CancelScope) -> None:
            try:
                with trio.fail_after(ASK_S):
                    connection = await self._host.connect(peer_id, maddrs)
                    answer = await self._host.ask(connection, KADEMLIA, request, limit=MAX_ANSWER_BYTES)
                peers = Message.FromString(answer).closerPeers[: NEAREST + 1]
            except Exception:  # that peer is gone, or its answer is malformed
                del candidates[peer_id]
                return
            named = {b58encode(one.id).decode(): one.addrs for one in peers if len(one.id) <= MAX_PEER_ID_BYTES}
            for other in named.keys() - asked - candidates.keys():
                candidates[other] = _guarded(named[other], connection)
            if wanted in named:
                with contextlib.suppress(ConnectionError):
                    await self._host.connect(wanted, _guarded(named[wanted], connection))
                    batch.cancel()

        while len(asked) < MAX_ASKED and not self._host.connection_to(wanted):
            unasked = [one for one in _by_distance(candidates, key)[:NEAREST] if one not in asked]
            if not unasked:
                return
            async with trio.open_nursery() as nursery:
                for peer_id in unasked[:ASKED_AT_ONCE]:
                    asked.add(peer_id)
                    nursery.start_soon(ask, peer_id, candidates[peer_id], nursery.cancel_scope)

    def _servers(self) -> dict[str, list[str]]:
        return {peer_id: contact.maddrs for peer_id, contact in self._contacts.items() if contact.is_server}


def _guarded(encoded: Iterable[bytes], connection: Connection) -> list[str]:
    """Those of the addresses that the other end of `connection` may ask this peer to dial."""
    maddrs = []
    for data in list(encoded)[:MAX_MADDRS_READ]:
        with contextlib.suppress(Exception):  # the multiaddr library raises many kinds
            maddrs.append(str(Multiaddr(data)))
    plain = [maddr for maddr in maddrs if maddr.count("/") == 4]
    return ranked(allowed_maddrs(plain, seen=connection.tcp.host, own=recent_addresses()))[:MAX_MADDRS]


def recent_addresses() -> list[IpAddress]:
    """This machine's IP addresses. They are kept for a second, because Windows takes long to list them."""
    return _addresses_in(int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _addresses_in(second: int) -> list[IpAddress]:
    return own_addresses()


def _encoded(maddrs: Iterable[str]) -> list[bytes]:
    return [Multiaddr(maddr).to_bytes() for maddr in maddrs]


def _by_distance(peer_ids: Iterable[str], key: bytes) -> list[str]:
    def position(data: bytes) -> int:
        return int.from_bytes(hashlib.sha256(data).digest(), "big")

    target = position(key)
    return sorted(peer_ids, key=lambda peer_id: position(b58decode(peer_id)) ^ target)
