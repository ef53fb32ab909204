"""Byte streams to other peers through the iroh library, each on a QUIC connection of its own.

iroh dials a peer by the key in its peer id. A connection begins at a relay, moves to a direct UDP path if there is one,
and survives a change of address. iroh's look-up service is never used. Import this module only when a relay is needed.
"""

from __future__ import annotations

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
from swarm.network.wire.timeouts import wait_for

HANDSHAKE_S, FLUSH_S = 10.0, 1.0
MAX_HANDSHAKES = 64
CHUNK_BYTES = 256 * 1024
COALESCE_S = 0.025
"""Pause after a short read. A call into the library costs as much for one packet as for a hundred."""

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
StreamHandler = Callable[[str, str, Stream], Awaitable[None]]
"""Called with the peer id and the protocol of each incoming stream, which it must close if it fails."""


class IrohTunnel:
    def __init__(self, endpoint: iroh.Endpoint, urls: list[str], on_stream: StreamHandler) -> None:
        self._endpoint, self._urls, self._on_stream = endpoint, urls, on_stream
        self._background, self._handshakes = BackgroundTasks(), BackgroundTasks()
        self._background.spawn(self._accept_forever())

    @classmethod
    async def start(cls, keypair: Keypair, relay: str, on_stream: StreamHandler) -> IrohTunnel:
        """Raises PeerGone."""
        iroh.iroh_ffi._UniffiRustBufferBuilder.write = _write_at_once  # type: ignore[method-assign]
        try:
            urls = public_urls() if relay == PUBLIC_RELAYS else [relay]
            options = iroh.EndpointOptions(
                preset=iroh.preset_minimal(),
                relay_mode=iroh.RelayMode.custom_from_urls(urls),
                secret_key=keypair.private_key.private_bytes_raw(),
            )
            return cls(await iroh.Endpoint.bind(options), urls, on_stream)
        except iroh.IrohError as error:
            raise PeerGone("iroh cannot start", why=error.message()) from None

    def serve(self, protocols: Iterable[str]) -> None:
        self._endpoint.set_alpns([protocol.encode() for protocol in protocols])

    async def wait_until_online(self) -> None:
        await self._endpoint.online()

    async def open_stream(self, peer_id: str, protocol: str) -> Stream:
        """The caller sets the deadline. Raises PeerGone."""
        dials: list[asyncio.Task[iroh.Connection]] = []
        try:
            key = iroh.EndpointId.from_bytes(key_of_peer_id(peer_id))
            for url in self._urls:  # a peer listens only at the relay that is nearest to it
                address = iroh.EndpointAddr(key, url, [])
                dials.append(asyncio.create_task(self._endpoint.connect(address, protocol.encode())))
            done, _ = await asyncio.wait(dials, return_when=asyncio.FIRST_COMPLETED)
            connection = done.pop().result()
            return await self._as_socket(connection, await connection.open_bi())
        except (iroh.IrohError, OSError, ValueError) as error:
            raise PeerGone(error.message() if isinstance(error, iroh.IrohError) else str(error)) from None
        finally:
            await cancel_and_wait(dials)

    async def _accept_forever(self) -> None:
        while (incoming := await self._endpoint.accept_next()) is not None:
            if len(self._handshakes) < MAX_HANDSHAKES:
                self._handshakes.spawn(wait_for(self._accept(incoming), HANDSHAKE_S))
            else:
                await incoming.refuse()

    async def _accept(self, incoming: iroh.Incoming) -> None:
        with contextlib.suppress(iroh.IrohError):  # the other side reports its failed dial
            connection = await (await incoming.accept()).connect()
            stream = await self._as_socket(connection, await connection.accept_bi())
            await self._on_stream(peer_id_of_key(connection.remote_id().to_bytes()), connection.alpn().decode(), stream)

    async def _as_socket(self, connection: iroh.Connection, stream: iroh.BiStream) -> Stream:
        """A socket pair gives links the flow control and the errors that they have with libp2p."""
        inner, outer = socket.socketpair()
        outer.setblocking(False)
        self._background.spawn(_splice(connection, stream, outer))
        return await asyncio.open_connection(sock=inner, limit=CHUNK_BYTES)

    async def stop(self) -> None:
        await self._handshakes.stop()
        await self._background.stop()
        await self._endpoint.close()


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
