"""A thread that runs trio, and calls between it and an asyncio loop."""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import trio

from swarm.errors import NetworkError, one_line

END_S = 5.0


class TrioThread:
    """Create it on the asyncio loop. Raises NetworkError if trio cannot run on this system."""

    def __init__(self) -> None:
        self.nursery: trio.Nursery
        self._token: trio.lowlevel.TrioToken
        self._loop = asyncio.get_running_loop()
        self._waiting: set[asyncio.Future[Any]] = set()
        started: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._thread = threading.Thread(target=self._run, args=(started,), name="libp2p", daemon=True)
        self._thread.start()
        if error := started.exception():  # on Windows, trio needs direct access to the sockets
            raise NetworkError(
                "libp2p cannot use this system's sockets",
                why=one_line(error),
                do="turn off programs that filter connections, such as a virus scanner's web filter, or use WSL2",
            )

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def end(self) -> None:
        """Cancel all tasks of trio and wait for them. From any other thread."""
        self.soon_in_trio(self.nursery.cancel_scope.cancel)
        self._thread.join(END_S)

    def soon_in_trio(self, function: Callable[..., object], *arguments: Any) -> bool:
        """Schedule a call on trio's thread. Returns False if trio has ended. `function` must not raise."""

        def call() -> None:
            if not self.nursery.cancel_scope.cancel_called:
                function(*arguments)

        try:
            self._token.run_sync_soon(call)
        except trio.RunFinishedError:
            return False
        return True

    def soon_in_asyncio(self, function: Callable[..., object], *arguments: Any) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function, *arguments)

    async def run_in_trio[T](self, function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Await a function of trio from the asyncio loop. A cancellation is passed on. Raises ConnectionError if trio
        ends first."""
        future: asyncio.Future[T] = self._loop.create_future()
        scope = trio.CancelScope()

        def settle(setter: Callable[[Any], None], outcome: object) -> None:
            if not future.done():
                setter(outcome)

        async def run() -> None:
            try:
                with scope:
                    self.soon_in_asyncio(settle, future.set_result, await function(*arguments))
            except Exception as error:
                self.soon_in_asyncio(settle, future.set_exception, error)

        if not self.soon_in_trio(self.nursery.start_soon, run):
            raise _ended()
        self._waiting.add(future)
        try:
            return await future
        except asyncio.CancelledError:
            self.soon_in_trio(scope.cancel)
            raise
        finally:
            self._waiting.discard(future)

    async def run_in_asyncio[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await a coroutine of the asyncio loop from trio. A cancellation is passed on."""
        done = trio.Event()
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        future.add_done_callback(lambda _: self.soon_in_trio(done.set))
        try:
            await done.wait()
        finally:
            future.cancel()
        return future.result()

    def _run(self, started: concurrent.futures.Future[None]) -> None:
        async def main() -> None:
            self._token = trio.lowlevel.current_trio_token()
            async with trio.open_nursery() as self.nursery:
                started.set_result(None)
                await trio.sleep_forever()

        try:
            trio.run(main)
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)
        finally:
            self.soon_in_asyncio(self._fail_waiting)

    def _fail_waiting(self) -> None:
        for future in self._waiting:
            if not future.done():
                future.set_exception(_ended())


def _ended() -> ConnectionError:
    return ConnectionError("libp2p has stopped")
