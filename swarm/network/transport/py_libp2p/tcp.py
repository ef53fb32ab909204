"""A TCP connection in the form that py-libp2p's handshake takes."""

import trio

from swarm.network.transport.py_libp2p.tasks import Condition

MAX_READ_BYTES = 256 * 1024
"""A limit is needed because py-libp2p reads as many bytes as the other side announces. Frames of p2pd and of py-libp2p
have at most 64 KiB"""
LOW_UNSENT_BYTES = 128 * 1024
MAX_UNSENT_BYTES = 1024 * 1024
"""Streams wait for `drain`, so only the replies to a peer that sends and never reads can reach this"""
DIAL_S = 5.0
SILENT_S = 90.0
"""Since yamux pings at least every 40 s, a connection that is silent for this long is dead"""


class Tcp:
    """One TCP connection, in the form that py-libp2p needs.

    The constructor raises OSError if the connection has ended already."""

    def __init__(self, stream: trio.SocketStream, *, is_initiator: bool) -> None:
        self.is_initiator = is_initiator
        self._stream = stream
        host, port, *_ = stream.socket.getpeername()
        self.host = str(host).partition("%")[0]
        self.maddr = tcp_maddr(self.host, port)
        self._received = bytearray()
        self._unsent = bytearray()
        self._has_unsent = Condition(lambda: bool(self._unsent))
        self._has_room = Condition(lambda: len(self._unsent) < LOW_UNSENT_BYTES)

    @classmethod
    async def dial(cls, maddr: str) -> Tcp:
        """Open a TCP connection to an address. Raises ConnectionError, in the words of p2pd where there are some."""
        parts = maddr.split("/")
        if len(parts) != 5 or parts[1] not in ("ip4", "ip6", "dns", "dns4", "dns6") or parts[3] != "tcp":
            raise ConnectionError("no transport for protocol")
        try:
            with trio.move_on_after(DIAL_S):
                return cls(await trio.open_tcp_stream(parts[2], int(parts[4])), is_initiator=True)
        except OSError as error:
            causes = error.__cause__.exceptions if isinstance(error.__cause__, ExceptionGroup) else [error]
            is_refused = isinstance(causes[0], ConnectionRefusedError)
            raise ConnectionError("connection refused" if is_refused else str(causes[0])) from None
        raise ConnectionError("i/o timeout")

    @property
    def buffered_bytes(self) -> int:
        return len(self._received) + len(self._unsent)

    @property
    def is_flushed(self) -> bool:
        return not self._unsent

    async def read(self, size: int) -> bytes:
        """Read exactly `size` bytes, because py-libp2p gives up after 100 partial reads."""
        check_read_size(size)
        while len(self._received) < size:
            with trio.fail_after(SILENT_S):
                data = await self._stream.receive_some(MAX_READ_BYTES)
            if not data:
                raise ConnectionError("the connection ended")
            self._received += data
        data = bytes(self._received[:size])
        del self._received[:size]
        return data

    async def write(self, data: bytes) -> None:
        """Queue bytes for sending. It never waits, since a message that is cancelled halfway would corrupt all later
        ones."""
        if len(self._unsent) > MAX_UNSENT_BYTES:
            self.abort()
            raise ConnectionError("the other side does not read")
        self._unsent += data
        self._has_unsent.check()

    async def drain(self) -> None:
        await self._has_room.wait()

    async def send_forever(self) -> None:
        while True:
            await self._has_unsent.wait()
            data = bytes(self._unsent)
            await self._stream.send_all(data)
            del self._unsent[: len(data)]
            self._has_room.check()

    async def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        self._stream.socket.close()
        self._unsent.clear()
        self._has_room.check()


def check_read_size(size: int) -> None:
    if size > MAX_READ_BYTES:
        raise ConnectionError("a message is too long")


def tcp_maddr(host: str, port: int) -> str:
    return f"/ip{6 if ':' in host else 4}/{host}/tcp/{port}"
