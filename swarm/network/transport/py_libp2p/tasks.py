"""Tasks of trio that end together, and whose errors end nothing else."""

import logging
from collections.abc import Awaitable, Callable
from typing import Any

import trio

log = logging.getLogger(__name__)


class Tasks:
    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self._scopes: set[trio.CancelScope] = set()
        self._is_cancelled = False

    def spawn(self, function: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        if not self._is_cancelled:
            scope = trio.CancelScope()
            self._scopes.add(scope)
            self.nursery.start_soon(self._run, scope, function, arguments)

    def cancel(self) -> None:
        self._is_cancelled = True
        for scope in self._scopes:
            scope.cancel()

    async def _run(self, scope: trio.CancelScope, function: Callable[..., Awaitable[object]], arguments: Any) -> None:
        try:
            with scope:
                await function(*arguments)
        except Exception as error:  # py-libp2p raises many kinds for a connection that ends or for malformed bytes
            log.debug("libp2p: %r", error)
        finally:
            self._scopes.discard(scope)


class Condition:
    """Lets one task wait until a predicate holds. Whoever may have changed its result calls `check`."""

    def __init__(self, predicate: Callable[[], bool]) -> None:
        self._predicate = predicate
        self._event: trio.Event | None = None

    def check(self) -> None:
        if self._event is not None and self._predicate():
            self._event.set()
            self._event = None

    async def wait(self) -> None:
        while not self._predicate():
            self._event = trio.Event()
            await self._event.wait()
