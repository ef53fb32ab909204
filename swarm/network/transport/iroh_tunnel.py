"""Byte streams to other peers through the iroh library, each on a QUIC connection of its own.

iroh dials a peer by the key in its peer id. A connection begins at a relay, moves to a direct UDP path if there is one,
and survives a change of address. iroh's look-up service is never used. Import this module only when a relay is needed.

Each relay gets an iroh endpoint of its own, with the same key. Within one endpoint, the full queue of a failed relay
blocks the traffic to all others. A peer thus also listens at every relay, and can be reached while any of them works.
"""

import asyncio
import contextlib
import ctypes
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import iroh

from swarm.errors import PeerGone
from swarm.network.wire.background_tasks import BackgroundTasks, cancel_and_wait
from swarm.network.wire.keys import Keypair, key_of_peer_id, peer_id_of_key
from swarm.network.wire.relay_address import PUBLIC_RELAYS
from swarm.network.wire.sockets import nodelay_socket_pair

HANDSHAKE_S, FLUSH_S = 10.0, 1.0
HEAD_START_S = 1.0
"""A dial tries the other relays after this time."""
MAX_HANDSHAKES = 64
CHUNK_BYTES = 256 * 1024
COALESCE_S = 0.025
"""Pause after a short read. A call into the library costs as much for one packet as for a hundred."""

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
StreamHandler = Callable[[str, str, Stream], Awaitable[None]]
"""Called with the peer id and the protocol of each incoming stream, which it must close if it fails."""


class IrohTunnel:
    """Carries streams through iroh's relays.

    `endpoints`: each with the URL of its relay."""

    def __init__(self, endpoints: dict[iroh.Endpoint, str], on_stream: StreamHandler) -> None:
        self._endpoints = endpoints
        self._endpoint = next(iter(endpoints))
        """The one that has most recently answered first"""
        self._on_stream = on_stream
        self._background = BackgroundTasks()
        self._handshakes = BackgroundTasks()
        for endpoint in endpoints:
            self._background.spawn(self._accept_forever(endpoint))

    @classmethod
    async def start(cls, keypair: Keypair, relay: str, on_stream: StreamHandler) -> IrohTunnel:
        """Start iroh, and connect to the relays. Raises PeerGone."""
        iroh.iroh_ffi._UniffiRustBufferBuilder.write = _write_at_once  # type: ignore[method-assign]
        endpoints = {}
        try:
            for url in public_urls() if relay == PUBLIC_RELAYS else [relay]:
                options = iroh.EndpointOptions(
                    preset=iroh.preset_minimal(),
                    relay_mode=iroh.RelayMode.custom_from_urls([url]),
                    secret_key=keypair.private_key.private_bytes_raw(),
                )
                endpoints[await iroh.Endpoint.bind(options)] = url
        except iroh.IrohError as error:
            await asyncio.gather(*(endpoint.close() for endpoint in endpoints))
            raise PeerGone("iroh cannot start", why=error.message()) from None
        return cls(endpoints, on_stream)

    def serve(self, protocols: Iterable[str]) -> None:
        names = [protocol.encode() for protocol in protocols]
        for endpoint in self._endpoints:
            endpoint.set_alpns(names)

    async def wait_until_online(self) -> None:
        await self._race(iroh.Endpoint.online)

    async def open_stream(self, peer_id: str, protocol: str) -> Stream:
        """The caller sets the deadline. Raises PeerGone."""

        async def dial(endpoint: iroh.Endpoint) -> iroh.Connection:
            if endpoint is not self._endpoint:
                await asyncio.sleep(HEAD_START_S)
            return await endpoint.connect(iroh.EndpointAddr(key, self._endpoints[endpoint], []), protocol.encode())

        try:
            key = iroh.EndpointId.from_bytes(key_of_peer_id(peer_id))
            connection = await self._race(dial)
            return await self._as_socket(connection, await connection.open_bi())
        except (iroh.IrohError, OSError, ValueError) as error:
            raise PeerGone(error.message() if isinstance(error, iroh.IrohError) else str(error)) from None

    async def _race[T](self, attempt: Callable[[iroh.Endpoint], Awaitable[T]]) -> T:
        """The result of the first endpoint that succeeds. Raises the last error if none does."""
        tasks = {asyncio.ensure_future(attempt(endpoint)): endpoint for endpoint in self._endpoints}
        try:
            while True:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                task = done.pop()
                endpoint = tasks.pop(task)
                if task.exception() is None or not tasks:
                    result = task.result()
                    self._endpoint = endpoint
                    return result
        finally:
            await cancel_and_wait(list(tasks))

    async def _accept_forever(self, endpoint: iroh.Endpoint) -> None:
        while (incoming := await endpoint.accept_next()) is not None:
            if len(self._handshakes) < MAX_HANDSHAKES:
                self._handshakes.spawn(self._accept_in_time(incoming))
            else:
                await incoming.refuse()

    async def _accept_in_time(self, incoming: iroh.Incoming) -> None:
        # the other side reports its failed dial, or has connected through another relay
        with contextlib.suppress(iroh.IrohError, TimeoutError):
            await asyncio.wait_for(self._accept(incoming), HANDSHAKE_S)

    async def _accept(self, incoming: iroh.Incoming) -> None:
        connection = await (await incoming.accept()).connect()
        stream = await self._as_socket(connection, await connection.accept_bi())
        await self._on_stream(peer_id_of_key(connection.remote_id().to_bytes()), connection.alpn().decode(), stream)

    async def _as_socket(self, connection: iroh.Connection, stream: iroh.BiStream) -> Stream:
        """A socket pair gives links the flow control and the errors that they have with libp2p."""
        inner, outer = nodelay_socket_pair()
        outer.setblocking(False)
        self._background.spawn(_splice(connection, stream, outer))
        return await asyncio.open_connection(sock=inner, limit=CHUNK_BYTES)

    async def stop(self) -> None:
        await self._handshakes.stop()
        await self._background.stop()
        await asyncio.gather(*(endpoint.close() for endpoint in self._endpoints))


def public_urls() -> list[str]:
    return iroh.RelayMode.default_mode().relay_map().urls()


async def _splice(connection: iroh.Connection, stream: iroh.BiStream, local: socket.socket) -> None:
    pumps = _send(local, stream.send()), _receive(stream.recv(), local)
    unwanted = connection.accept_bi(), connection.accept_uni()  # further streams would only fill the memory
    tasks: list[asyncio.Task[Any]] = [asyncio.create_task(one) for one in (*pumps, *unwanted)]
    with local:
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            connection.close(0, b"")
            await cancel_and_wait(tasks)


async def _send(local: socket.socket, stream: iroh.SendStream) -> None:
    while data := await asyncio.get_running_loop().sock_recv(local, CHUNK_BYTES):
        await stream.write_all(data)
    await stream.finish()
    await asyncio.sleep(FLUSH_S)  # the other side closes the connection once it has read everything


async def _receive(stream: iroh.RecvStream, local: socket.socket) -> None:
    while data := await stream.read(CHUNK_BYTES):
        await asyncio.get_running_loop().sock_sendall(local, data)
        if len(data) < CHUNK_BYTES:
            await asyncio.sleep(COALESCE_S)


def _write_at_once(self: Any, value: bytes) -> None:
    """Replaces a method of iroh 1.2's binding that copies byte by byte in Python."""
    with self._reserve(len(value)):
        ctypes.memmove(ctypes.addressof(self.rbuf.data.contents) + self.rbuf.len, bytes(value), len(value))
