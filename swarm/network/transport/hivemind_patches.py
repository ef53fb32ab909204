"""Works around three bugs of hivemind's client of p2pd (hivemind 1.1.12).

A call to p2pd that fails leaves its connection open. Only the garbage collector would close it, at some later time.

If p2pd's answer arrives just as its call is cancelled, the client stops reading: no DHT request is answered from then
on, and no error is shown.

Its listener does not end while a stream from another peer is open, which would delay each stop until a timeout.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Any

from hivemind.p2p import P2P
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient, DaemonConnector

_OPENED: ContextVar[list[asyncio.StreamWriter] | None] = ContextVar("opened", default=None)


def patch_client(p2p: P2P) -> None:
    """Apply the workarounds. Call it right after the client is attached to p2pd."""
    control = p2p._client.control
    control.daemon_connector = _Connector(control.daemon_connector.control_maddr)
    control._pending_calls = _Calls(control._pending_calls)
    control.listen = functools.partial(_listen, control)


def is_client_reading(p2p: P2P) -> bool:
    """Whether the client still reads what p2pd sends."""
    reading: asyncio.Task[None] = p2p._client.control._read_task
    return not reading.done()


@contextlib.contextmanager
def closed_on_failure() -> Iterator[None]:
    """Closes the connections to p2pd that are opened inside, if the block ends with an exception."""
    opened: list[asyncio.StreamWriter] = []
    token = _OPENED.set(opened)  # tasks that are created inside inherit it
    try:
        yield
    except BaseException:
        for writer in opened:
            writer.close()
        raise
    finally:
        _OPENED.reset(token)


@contextlib.asynccontextmanager
async def _listen(control: ControlClient) -> AsyncIterator[ControlClient]:
    server = await asyncio.start_unix_server(control._handler, path=control.listen_maddr.value_for_protocol("unix"))
    try:
        yield control
    finally:
        server.close()
        server.close_clients()


class _Connector(DaemonConnector):  # type: ignore[misc]
    async def open_connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await super().open_connection()
        opened = _OPENED.get()
        if opened is not None:
            opened.append(writer)
        return reader, writer


class _Calls(dict[Any, "asyncio.Future[Any]"]):
    """Hides cancelled calls, so that the client ignores their answers."""

    def __contains__(self, call_id: object) -> bool:
        waiting = self.get(call_id)
        return waiting is not None and not waiting.done()
