"""An authenticated connection and its streams, on py-libp2p's Noise and yamux.

py-libp2p's yamux (0.8) accepts any number of streams and any amount of data beyond a stream's window. It also fails a
write that has waited 5 s for the other side, and discards unread data when the connection ends. So the streams here
read its buffers and grant the windows themselves, and the limits are checked after each frame.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import trio
from libp2p.crypto import ed25519, x25519
from libp2p.peer.id import ID
from libp2p.security.noise import transport as noise
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from libp2p.stream_muxer.yamux import yamux
from libp2p.transport.upgrader import TransportUpgrader
from libp2p.utils.varint import decode_uvarint_from_stream, encode_varint_prefixed

from swarm.network.transport.py_libp2p.tasks import Condition, Tasks
from swarm.network.transport.py_libp2p.tcp import MAX_READ_BYTES, Tcp, check_read_size
from swarm.network.wire.keys import Keypair

HANDSHAKE_S = 15.0
MAX_STREAMS = 256
"""The most streams of one connection, in both directions"""
LINK_WINDOW_BYTES = 4 * 1024 * 1024
"""This is enough for 300 Mbit/s with a round trip of 100 ms"""
FRAME_BYTES = 60 * 1024
"""A frame of this size fits into one message of Noise"""
STREAM_BYTES = 32 * 1024
"""What a stream's objects and task count as"""
MAX_BUFFERED_BYTES = 256 * 1024 * 1024
"""The most buffered bytes of all connections together"""


def make_upgrader(keypair: Keypair) -> TransportUpgrader:
    identity = ed25519.create_new_key_pair(keypair.private_key.private_bytes_raw())
    security = noise.Transport(identity, x25519.create_new_key_pair().private_key)
    return TransportUpgrader({noise.PROTOCOL_ID: security}, {yamux.PROTOCOL_ID: yamux.Yamux})


class BufferBudget:
    """Closes the connection that holds the most memory when all together hold too much."""

    def __init__(self) -> None:
        self._held: dict[Connection, int] = {}
        self._total = 0

    def update(self, connection: Connection) -> None:
        self._count(connection)
        if self._total > MAX_BUFFERED_BYTES:
            for other in list(self._held):  # some have freed memory since their last frame
                self._count(other)
            if self._total > MAX_BUFFERED_BYTES:
                max(self._held, key=self._held.__getitem__).abort()

    def _count(self, connection: Connection) -> None:
        self._total -= self._held.pop(connection, 0)
        if not connection.is_closed:
            self._held[connection] = connection.buffered_bytes
            self._total += self._held[connection]


class Connection:
    def __init__(
        self, tcp: Tcp, nursery: trio.Nursery, budget: BufferBudget, on_closed: Callable[[Connection], None]
    ) -> None:
        self.tcp = tcp
        self.peer_id = ""
        self.is_closed = False
        self.last_used = trio.current_time()
        self.streams: set[Stream] = set()
        self.tasks = Tasks(nursery)
        """They end with the connection"""
        self.sending = trio.Lock()
        self.muxer: yamux.Yamux
        self._budget = budget
        self._on_closed = on_closed

    @property
    def buffered_bytes(self) -> int:
        return self.tcp.buffered_bytes + sum(stream.buffered_bytes for stream in self.streams)

    @property
    def carries_links(self) -> bool:
        return any(stream.is_link for stream in self.streams)

    async def handshake(self, upgrader: TransportUpgrader, expected: str | None) -> None:
        """Secure the connection, and set up its streams. `expected`: the id of the peer that was dialed. Raises
        ConnectionError."""
        self.tasks.spawn(self._close_after, self.tcp.send_forever)
        try:
            with trio.fail_after(HANDSHAKE_S):
                wanted = None if expected is None else ID.from_base58(expected)
                secured = await upgrader.upgrade_security(self.tcp, self.tcp.is_initiator, wanted)
                peer = secured.get_remote_peer()
                self.muxer = await upgrader.upgrade_connection(_Watched(secured, self), peer)
        except trio.TooSlowError:
            raise ConnectionError("failed to negotiate security protocol: i/o timeout") from None
        except Exception as error:
            is_other_peer = isinstance(error.__cause__ or error, PeerIDMismatchesPubkey)
            reason = "peer id mismatch" if is_other_peer else str(error) or type(error).__name__
            raise ConnectionError(f"failed to negotiate security protocol: {reason[:200]}") from None
        if self.is_closed:
            raise ConnectionError("the connection ended")
        self.peer_id = peer.to_base58()

    def start(self, on_stream: Callable[[Stream], Awaitable[None]]) -> None:
        async def accept() -> None:
            while True:
                stream = Stream(self, await self.muxer.accept_stream())
                if len(self.streams) > MAX_STREAMS:
                    await stream.finish()
                else:
                    self.tasks.spawn(on_stream, stream)

        self.tasks.spawn(self._close_after, self.muxer.start)
        self.tasks.spawn(self._close_after, accept)

    async def open_stream(self) -> Stream:
        if self.is_closed:
            raise ConnectionError("the connection ended")
        if len(self.streams) >= MAX_STREAMS:
            raise ConnectionError("too many streams to that peer")
        with trio.fail_after(HANDSHAKE_S, shield=True):  # a cancellation would leak a slot of yamux
            return Stream(self, await self.muxer.open_stream())

    def check(self) -> None:
        """Enforce the limits, and wake the streams that can continue."""
        if any(stream.exceeds_window for stream in self.streams):
            self.abort()
        for stream in self.streams:
            stream.wake()
        self._budget.update(self)

    def abort(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.tasks.cancel()
            self.tcp.abort()
            self.check()
            self._on_closed(self)

    async def _close_after(self, function: Callable[[], Awaitable[None]]) -> None:
        try:
            await function()
        finally:
            self.abort()


class _Watched:
    """The encrypted connection as yamux sees it. yamux reads again when it has processed a frame."""

    def __init__(self, secured: Any, connection: Connection) -> None:
        self.is_initiator = secured.is_initiator
        self.write = secured.write
        self.close = secured.close
        self._secured = secured
        self._connection = connection

    async def read(self, size: int) -> bytes:
        try:
            check_read_size(size)
            self._connection.check()
            return bytes(await self._secured.read(size))
        except Exception:  # yamux would go on, and take the rest of a frame for the next one
            self._connection.abort()
            raise


class Stream:
    """One stream of a connection. Like the streams of p2pd, it cannot be closed in one direction only. It has one
    reader and one writer."""

    def __init__(self, connection: Connection, muxed: yamux.YamuxStream) -> None:
        self.connection = connection
        self.is_link = False
        self._muxed = muxed
        self._buffer: bytearray = connection.muxer.stream_buffers.get(muxed.stream_id, bytearray())
        self._window = self._granted = int(yamux.DEFAULT_WINDOW_SIZE)
        self._message_bytes = 0
        self._is_closed = False
        self._is_readable = Condition(lambda: bool(self._buffer) or self._has_ended or muxed.recv_closed)
        self._is_writable = Condition(lambda: muxed.send_window > 0 or self._has_ended)
        connection.streams.add(self)
        connection.last_used = trio.current_time()

    @property
    def buffered_bytes(self) -> int:
        return STREAM_BYTES + len(self._buffer) + self._message_bytes

    @property
    def exceeds_window(self) -> bool:
        return len(self._buffer) > self._granted

    @property
    def _has_ended(self) -> bool:
        return self._is_closed or self.connection.is_closed or self._muxed.closed

    def use_as_link(self) -> None:
        """Give it a window for large transfers, and protect its connection when room is made for others."""
        self.is_link = True
        self._window = LINK_WINDOW_BYTES

    def wake(self) -> None:
        self._is_readable.check()
        self._is_writable.check()

    async def read_some(self, limit: int = MAX_READ_BYTES) -> bytes:
        """Read at most `limit` bytes. Returns no bytes at the end of the stream."""
        await trio.lowlevel.checkpoint_if_cancelled()
        credit = self._window - self._granted
        if credit >= self._window // 4 and not self._has_ended:
            self._granted += credit
            self._muxed.recv_window += credit
            await self._muxed.send_window_update(credit)
        await self._is_readable.wait()
        data = bytes(self._buffer[:limit])
        del self._buffer[:limit]
        self._granted -= len(data)
        return data

    async def read(self, size: int) -> bytes:
        """Exactly `size` bytes, for py-libp2p's negotiation."""
        check_read_size(size)
        return await self._read_exactly(size)

    async def read_message(self, limit: int) -> bytes:
        """A message that begins with its length."""
        size = await decode_uvarint_from_stream(self)
        if size > limit:
            raise ConnectionError("a message is too long")
        return await self._read_exactly(size)

    async def _read_exactly(self, size: int) -> bytes:
        message = bytearray()
        while len(message) < size:
            if not (data := await self.read_some(size - len(message))):
                raise ConnectionError("the stream ended")
            message += data
            self._message_bytes = len(message)
        return bytes(message)

    async def write(self, data: bytes) -> None:
        sent = 0
        while sent < len(data):
            await self._is_writable.wait()
            async with self.connection.sending:
                await self.connection.tcp.drain()
                if self._has_ended:
                    raise ConnectionError("the stream ended")
                frame = data[sent : sent + min(self._muxed.send_window, FRAME_BYTES)]
                await self._muxed.write(frame)
            sent += len(frame)

    async def write_message(self, message: bytes) -> None:
        self._message_bytes += len(message)
        self.connection.check()
        await self.write(encode_varint_prefixed(message))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self.wake()
            self.connection.tasks.spawn(self.finish)

    async def finish(self) -> None:
        """Tell the other side, and drop the stream. yamux would keep it until that side closes it too."""
        muxer = self.connection.muxer
        try:
            await self._muxed.close()
        finally:
            for table in (muxer.streams, muxer.stream_buffers, muxer.stream_events):
                table.pop(self._muxed.stream_id, None)
            self.connection.streams.discard(self)
