"""Accepts and dials connections, keeps their number within limits, and gives each stream to its protocol's handler."""

import contextlib
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

import trio
from libp2p.protocol_muxer.multiselect import Multiselect
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator

from swarm.network.transport.connection_limits import MAX_CONNECTIONS, MAX_CONNECTIONS_OF_ONE_PEER, network_of
from swarm.network.transport.py_libp2p.connection import HANDSHAKE_S, BufferBudget, Connection, Stream, make_upgrader
from swarm.network.transport.py_libp2p.tasks import Condition, Tasks
from swarm.network.transport.py_libp2p.tcp import Tcp
from swarm.network.wire.keys import Keypair

MAX_HANDSHAKES = 128
"""The most incoming connections that can be in their handshake at once"""
MAX_DIALS = 128
BACKOFF_S = 5.0
"""An address that has failed is not dialed again for this long, as with p2pd"""
REQUEST_S = 60.0
"""The limit on the life of an incoming stream that is not a link"""
ACCEPT_AGAIN_S = 0.1

Handler = Callable[[Stream], Awaitable[None]]
"""The stream is closed when its handler returns, unless that has made it a link."""


class Host:
    def __init__(self, keypair: Keypair, nursery: trio.Nursery) -> None:
        self.peer_id = keypair.peer_id
        self.tasks = Tasks(nursery)
        self.connections: list[Connection] = []
        self.on_connected: Callable[[Connection], None] = lambda connection: None
        self._upgrader = make_upgrader(keypair)
        self._protocols = Multiselect()
        self._budget = BufferBudget()
        self._handshakes: list[Connection] = []
        self._dials: dict[tuple[str, str], _Dial] = {}
        self._dial_slots = trio.CapacityLimiter(MAX_DIALS)

    @property
    def protocols(self) -> list[str]:
        return list(self._protocols.get_protocols())

    def add_handler(self, protocol: str, handler: Handler) -> None:
        self._protocols.add_handler(protocol, handler)

    def connection_to(self, peer_id: str) -> Connection | None:
        """The one with the most streams, and then the newest."""
        return max(reversed(self._connections_to(peer_id)), key=lambda one: len(one.streams), default=None)

    def disconnect(self, peer_id: str) -> None:
        for connection in self._connections_to(peer_id):
            connection.abort()

    async def accept_forever(self, listening: socket.socket) -> None:
        async with trio.SocketListener(trio.socket.from_stdlib_socket(listening)) as listener:
            while True:
                try:
                    stream = await listener.accept()
                except OSError:  # such as too many open files
                    await trio.sleep(ACCEPT_AGAIN_S)
                    continue
                try:
                    connection = self._new_connection(Tcp(stream, is_initiator=False))
                except OSError:
                    await stream.aclose()
                    continue
                _make_room(self._handshakes, MAX_HANDSHAKES)
                self._handshakes.append(connection)
                self.tasks.spawn(self._upgrade, connection, None)

    async def connect(self, peer_id: str, maddrs: Iterable[str]) -> Connection:
        """An open connection, or a new one to the address that answers first. Raises ConnectionError, with one line
        for each address."""
        if peer_id == self.peer_id:
            raise ConnectionError("dial to self attempted")
        if connection := self.connection_to(peer_id):
            return connection
        maddrs = list(dict.fromkeys(maddrs))
        failed = [maddr for maddr in maddrs if (dial := self._dials.get((peer_id, maddr))) and dial.failure]
        dials = {maddr: self._dial_once(peer_id, maddr) for maddr in maddrs if maddr not in failed}
        settled = Condition(lambda: bool(self.connection_to(peer_id)) or all(one.is_done for one in dials.values()))
        for dial in dials.values():
            dial.waiting.append(settled)
        await settled.wait()
        if connection := self.connection_to(peer_id):
            return connection
        lines = [f"  * [{maddr}] dial backoff" for maddr in failed]
        lines += [f"  * [{maddr}] {dial.failure or 'the connection ended'}" for maddr, dial in dials.items()]
        raise ConnectionError("\n".join([f"failed to dial {peer_id}:", *(lines or ["no addresses"])]))

    async def open_stream(self, connection: Connection, protocol: str) -> Stream:
        stream = await connection.open_stream()
        try:
            await MultiselectClient().select_one_of([protocol], MultiselectCommunicator(stream), HANDSHAKE_S)
        except BaseException:
            stream.close()
            raise
        return stream

    async def ask(self, connection: Connection, protocol: str, request: bytes | None, *, limit: int) -> bytes:
        """Send a message on a new stream, and return the answer of at most `limit` bytes."""
        with contextlib.closing(await self.open_stream(connection, protocol)) as stream:
            if request is not None:
                await stream.write_message(request)
            return await stream.read_message(limit)

    def _connections_to(self, peer_id: str) -> list[Connection]:
        return [one for one in self.connections if one.peer_id == peer_id]

    def _new_connection(self, tcp: Tcp) -> Connection:
        return Connection(tcp, self.tasks.nursery, self._budget, self._forget)

    def _forget(self, connection: Connection) -> None:
        for group in (self.connections, self._handshakes):
            if connection in group:
                group.remove(connection)

    def _dial_once(self, peer_id: str, maddr: str) -> _Dial:
        if (peer_id, maddr) not in self._dials:
            self._dials[peer_id, maddr] = _Dial()
            self.tasks.spawn(self._dial, peer_id, maddr)
        return self._dials[peer_id, maddr]

    async def _dial(self, peer_id: str, maddr: str) -> None:
        dial = self._dials[peer_id, maddr]
        try:
            async with self._dial_slots:
                tcp = await Tcp.dial(maddr)
                if self.connection_to(peer_id):  # another address was faster
                    tcp.abort()
                else:
                    await self._upgrade(self._new_connection(tcp), peer_id)
        except Exception as error:
            dial.failure = str(error) or type(error).__name__
        dial.is_done = True
        for condition in dial.waiting:
            condition.check()
        if dial.failure:
            await trio.sleep(BACKOFF_S)
        del self._dials[peer_id, maddr]

    async def _upgrade(self, connection: Connection, expected: str | None) -> None:
        try:
            await connection.handshake(self._upgrader, expected)
        except BaseException:
            connection.abort()
            raise
        self._forget(connection)
        _make_room(self._connections_to(connection.peer_id), MAX_CONNECTIONS_OF_ONE_PEER)
        _make_room(self.connections, MAX_CONNECTIONS)
        self.connections.append(connection)
        connection.start(self._serve)
        self.on_connected(connection)

    async def _serve(self, stream: Stream) -> None:
        try:
            with trio.move_on_after(REQUEST_S):
                _, handler = await self._protocols.negotiate(MultiselectCommunicator(stream), HANDSHAKE_S)
                await handler(stream)
        finally:
            if not stream.is_link:
                stream.close()


class _Dial:
    def __init__(self) -> None:
        self.is_done = False
        self.failure = ""
        self.waiting: list[Condition] = []


def _make_room(connections: list[Connection], limit: int) -> None:
    """Close one connection if there are `limit`, so that idle strangers cannot lock out newcomers. It is one without
    links if possible, from the network that has the most, and the one that was used least recently."""
    if len(connections) >= limit:
        crowds = Counter(network_of(one.tcp.maddr) for one in connections)
        min(connections, key=lambda one: (one.carries_links, -crowds[network_of(one.tcp.maddr)], one.last_used)).abort()
