"""Moves numbered chunks from any number of sources, and makes further attempts for as long as they advance.

An attempt asks all its sources at once, and ends when all of them fail at the same time. The next attempt may have
other sources, and moves only what is missing. pull.py downloads with it, and the mailbox also uploads.
"""

import asyncio
import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager

from swarm.errors import BadMessage, NetworkError, PeerGone, StateError
from swarm.host import operations
from swarm.host.files import is_disk_full
from swarm.network.wire.background_tasks import cancel_and_wait

SOURCE_RETRY_S = 2.0
MAX_SOURCE_RETRY_S = 30.0
"""The pause after a source's failure doubles up to this. It may be about to have the chunks, or asleep"""
RETRY_S = 0.5
SHORT_STALL_S = 10.0
LONG_TRANSFER_S = 60.0
LARGE_BYTES = 32 * 2**20
"""A transfer that is this large, or has advanced for `LONG_TRANSFER_S`, may stand still for `operations.STALL_S`"""
MAX_ATTEMPT_S = 30.0
"""No attempt counts for more, since this computer may have slept during it"""
STARTING = "no such method"
"""The refusal of a peer that has been restarted, and does not serve yet"""

OnProgress = Callable[[int, int], None]
"""Called with the number of chunks that have arrived, and their total"""

log = logging.getLogger(__name__)


class Patience:
    """Decides whether to make another attempt: a transfer is given up only when it has stopped advancing."""

    def __init__(self, *, is_large: bool = False) -> None:
        self.is_long = is_large
        self.has_source = False
        """Whether a chunk has moved, or the caller knows of a source for another reason"""
        self._first_chunk_at: float | None = None
        self._most_chunks = 0
        self._stalled_s = 0.0
        self._failed_at: float | None = None

    def on_progress(self, done: int, total: int) -> None:
        """Record how many chunks have moved. A transfer that begins anew again and again does not advance."""
        if done > self._most_chunks:
            now = asyncio.get_running_loop().time()
            if self._first_chunk_at is None:
                self._first_chunk_at = now
            self.has_source = True
            self.is_long |= now - self._first_chunk_at > LONG_TRANSFER_S
            self._most_chunks = done
            self._stalled_s = 0.0
            self._failed_at = None

    async def retries(self, *, has_donors: bool = True) -> bool:
        """Record a failure and pause. Returns False if it is time to give up."""
        now = asyncio.get_running_loop().time()
        if self._failed_at is not None:
            self._stalled_s += min(now - self._failed_at, MAX_ATTEMPT_S)
        self._failed_at = now
        await asyncio.sleep(RETRY_S)
        return self._stalled_s < (operations.STALL_S if self.is_long and has_donors else SHORT_STALL_S)

    async def repeat[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Make attempts for as long as only links fail. Without `has_source`, the first failure is final."""
        self._most_chunks = 0
        while True:
            try:
                return await attempt()
            except (NetworkError, StateError) as error:
                is_temporary = isinstance(error, PeerGone | StateError) or STARTING in str(error)
                if not self.has_source or not is_temporary or not await self.retries():
                    raise


class ChunkTransfer(ABC):
    window = 1
    """The requests that one source has at a time"""

    def __init__(self, num_chunks: int, missing: Iterable[int] = ()) -> None:
        self.num_chunks = num_chunks
        self.missing = set(missing)
        self.waits_for_space = False
        """Whether a full disk pauses the transfer instead of ending it"""
        self._todo: asyncio.Queue[int] = asyncio.Queue()
        self._num_working = 0
        """The calls of `_work_with` whose last request has not failed"""
        self._problem: NetworkError = PeerGone("no peer that has it is online")
        self._waiting_for_space = asyncio.Lock()

    @abstractmethod
    async def request(self, source: str, index: int) -> bytes:
        """Move one chunk, and return it. Raises NetworkError; a source that has caused BadMessage is given up."""

    @abstractmethod
    async def keep(self, index: int, data: bytes) -> None:
        """Store a chunk that has arrived. Raises OSError."""

    def reserve(self, source: str) -> AbstractAsyncContextManager[object]:
        """Wait until the source has room for a request, if other traffic shares its window."""
        return contextlib.nullcontext()

    async def attempt(self, sources: Sequence[str], on_progress: OnProgress) -> None:
        """Move the missing chunks. Raises OSError, and the last NetworkError if all sources have failed."""
        self._todo = asyncio.Queue()
        for index in sorted(self.missing):
            self._todo.put_nowait(index)
        workers = [
            asyncio.ensure_future(self._work_with(source, on_progress))
            for source in sources
            for _ in range(min(self.window, len(self.missing)))
        ]
        self._num_working = len(workers)
        try:
            pending = set(workers)
            while self.missing and self._num_working:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for worker in done:
                    worker.result()
        finally:
            await cancel_and_wait(workers)
        if self.missing:
            raise self._problem

    async def _work_with(self, source: str, on_progress: OnProgress) -> None:
        """Returns when the transfer is complete, this source has lied, or all sources have failed."""
        pause_s = 0.0
        while self.missing:
            try:
                index, data = await self._move_next(source)
            except NetworkError as error:
                self._problem = error
                self._num_working -= not pause_s
                if isinstance(error, BadMessage) or not self._num_working:
                    return
                pause_s = min(max(SOURCE_RETRY_S, 2 * pause_s), MAX_SOURCE_RETRY_S)
                await asyncio.sleep(pause_s)
                continue
            self._num_working += bool(pause_s)
            pause_s = 0.0
            await self._keep_when_possible(index, data)
            self.missing.remove(index)
            operations.advance(len(data), operations.TRANSFERRED)
            on_progress(self.num_chunks - len(self.missing), self.num_chunks)

    async def _move_next(self, source: str) -> tuple[int, bytes]:
        """A chunk is assigned only once the source has room, so that the last ones do not wait for a slow source."""
        while True:
            async with self.reserve(source):
                if not self._todo.empty():
                    index = self._todo.get_nowait()
                    try:
                        return index, await self.request(source, index)
                    except NetworkError as error:
                        log.info("chunk %d from %s: %s", index, source[-6:], error)
                        self._todo.put_nowait(index)
                        raise
            self._todo.put_nowait(await self._todo.get())  # waits until another source fails

    async def _keep_when_possible(self, index: int, data: bytes) -> None:
        try:
            return await self.keep(index, data)
        except OSError as error:
            if not (self.waits_for_space and is_disk_full(error)):
                raise
        patience = Patience(is_large=True)
        async with self._waiting_for_space:
            with operations.track("waiting for disk space, to continue a download"):
                while await patience.retries():
                    with contextlib.suppress(OSError):
                        return await self.keep(index, data)
        await self.keep(index, data)
