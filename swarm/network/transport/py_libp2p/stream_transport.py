"""A stream of trio's thread as a reader and a writer of asyncio, with flow control in both directions."""

import asyncio
import math
from typing import Any

import trio

from swarm.network.transport.py_libp2p.connection import Stream
from swarm.network.transport.py_libp2p.trio_thread import TrioThread

HIGH_UNSENT_BYTES = 256 * 1024
"""`drain` waits above this"""
FLUSH_S = 10.0
"""How long the bytes that were written before a close may take"""


class StreamTransport(asyncio.Transport):
    """Create and use it on the asyncio loop. Only `carry` runs in trio."""

    def __init__(self, thread: TrioThread) -> None:
        super().__init__()
        self._thread = thread
        self._to_send, self._outgoing = trio.open_memory_channel[bytes](math.inf)
        self._may_deliver = trio.Semaphore(0)
        self._carrying = trio.CancelScope()
        self._unsent_bytes = 0
        self._is_writing_paused = self._is_reading_paused = self._owes_release = self._is_closing = False
        self.reader = asyncio.StreamReader()
        self._protocol = asyncio.StreamReaderProtocol(self.reader)
        self._protocol.connection_made(self)
        self.writer = asyncio.StreamWriter(self, self._protocol, self.reader, asyncio.get_running_loop())

    async def carry(self, stream: Stream) -> None:
        """Move bytes in both directions until either end closes."""
        try:
            with self._carrying:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._receive, stream)
                    await self._send(stream)
        finally:
            stream.close()
            self._thread.soon_in_asyncio(self.close)

    async def _receive(self, stream: Stream) -> None:
        while data := await stream.read_some():
            self._thread.soon_in_asyncio(self._deliver, data)
            await self._may_deliver.acquire()
        self._carrying.cancel()

    async def _send(self, stream: Stream) -> None:
        try:
            async for data in self._outgoing:
                await stream.write(data)
                self._thread.soon_in_asyncio(self._count_unsent, -len(data))
        except Exception:  # the stream has ended, but what it has received is still delivered
            stream.close()
            self._limit_time()
        else:
            self._carrying.cancel()

    def _finish(self) -> None:
        self._to_send.close()
        self._limit_time()

    def _limit_time(self) -> None:
        self._carrying.deadline = min(self._carrying.deadline, trio.current_time() + FLUSH_S)

    def _deliver(self, data: bytes) -> None:
        if not self._is_closing:
            self._protocol.data_received(data)
        self._owes_release = True
        if not self._is_reading_paused:
            self.resume_reading()

    def _count_unsent(self, change: int) -> None:
        self._unsent_bytes += change
        is_full = self._unsent_bytes > HIGH_UNSENT_BYTES
        if is_full != self._is_writing_paused and not self._is_closing:
            self._is_writing_paused = is_full
            if is_full:
                self._protocol.pause_writing()
            else:
                self._protocol.resume_writing()

    def write(self, data: Any) -> None:
        if data and not self._is_closing:
            self._thread.soon_in_trio(self._to_send.send_nowait, bytes(data))
            self._count_unsent(len(data))

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes

    def pause_reading(self) -> None:
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        self._is_reading_paused = False
        if self._owes_release:
            self._owes_release = False
            self._thread.soon_in_trio(self._may_deliver.release)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._thread.soon_in_trio(self._finish)
            self._thread.soon_in_asyncio(self._protocol.connection_lost, None)

    def abort(self) -> None:
        """Close the stream. Like a socket, it still sends what it has accepted."""
        self.close()
