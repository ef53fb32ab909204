"""Coroutines that are not awaited and whose failure is ignored, such as notices to peers that may be gone."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Collection, Coroutine
from typing import Any

from swarm.errors import NetworkError

CANCEL_ATTEMPTS, CANCEL_INTERVAL_S = 4, 1.0

log = logging.getLogger(__name__)


class BackgroundTasks:
    """Holds references to its tasks, because an event loop alone keeps only weak ones."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, awaitable: Awaitable[Any]) -> None:
        async def run() -> None:
            with contextlib.suppress(NetworkError, asyncio.CancelledError):
                await awaitable

        def forget(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if isinstance(awaitable, Coroutine):
                awaitable.close()  # if the task was cancelled before it began, Python would warn at the exit

        task = asyncio.ensure_future(run())
        self._tasks.add(task)
        task.add_done_callback(forget)

    async def stop(self) -> None:
        await cancel_and_wait(self._tasks)


class TaskSet(set[asyncio.Future[Any]]):
    """Has the running tasks of one owner, who cancels them at its end. Their results and errors are kept."""

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(coroutine)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


def shield[T](awaitable: Awaitable[T]) -> asyncio.Future[T]:
    """Shield work as `asyncio.shield` does, but an error that follows the caller's cancellation is not reported as
    unretrieved."""
    work = asyncio.ensure_future(awaitable)
    work.add_done_callback(lambda done: done.cancelled() or done.exception())
    return asyncio.shield(work)


async def cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait until they have ended. Their errors are ignored.

    The cancellation is repeated, because libraries such as hivemind can lose one. A task that outlives all attempts is
    abandoned, so that it cannot block a shutdown."""
    pending = list(tasks)
    ended = asyncio.gather(*pending, return_exceptions=True)
    for _ in range(CANCEL_ATTEMPTS):
        for task in pending:
            task.cancel()
        await asyncio.wait([ended], timeout=CANCEL_INTERVAL_S)
        if not (pending := [task for task in pending if not task.done()]):
            return
    log.warning("continuing without tasks that did not end when they were cancelled: %s", pending)
