"""Serves a peer's web page, from one file that loads nothing from the web (page.html).

    GET   /  /status.json  /metrics               only numbers, for any user of this machine
    GET   /KEY  /KEY/status.json  /KEY/metrics    everything, and with --phone also for the home network
    GET   /last.json  /KEY/last.json              the status with which the peer ends; answered only then
    POST  /KEY/pause  /KEY/resume  /KEY/finish
    POST  /KEY/invite?name=NAME                   answers with a new invitation

The key is a secret in the home folder. Pages of other sites can neither read nor steer: a request must name this
machine by its address, which a site that points its own name here cannot do, and must come from no other origin.

The page polls, but browsers slow or stop the timers of a tab in the background, and the peer does not outlive its run.
So the page also keeps one request for last.json open, whose answer the browser holds until the tab wakes up.
"""

import asyncio
import contextlib
import ipaddress
import itertools
import json
import re
import secrets
import socket
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

import uvicorn
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, PlainTextResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from swarm.errors import ConfigError, HomeError, SwarmError
from swarm.events import Activity
from swarm.host.files import atomic_write
from swarm.host.program import runnable
from swarm.network.wire.interfaces import usable_addresses
from swarm.ui.dashboard import Dashboard
from swarm.ui.public_status import public_status

HOST, FIRST_PORT, PORTS = "127.0.0.1", 8390, 10
IDLE_S = 10.0
"""The timeout after which an idle connection is closed"""
MAX_BROWSER_CONNECTIONS = 64
MAX_WAITING = 4
"""Open requests for last.json from one machine, beside one without the key. A browser opens at most six connections
to a server, so more would block its polls. Tabs pass the answer on to each other"""
TICK_S = 0.1
STOPPED = Activity("stopped")
KEY_PATTERN = "[0-9a-f]{20}"
PAGE_FILE = Path(__file__).with_name("page.html")
PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Connection": "close",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "connect-src 'self'; frame-ancestors 'none'",
}


def page_key(home: Path) -> str:
    """The secret in the page's link. It is persistent, so an open page keeps working after a restart."""
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch(KEY_PATTERN, key := (home / "page.key").read_text(encoding="ascii")):
            return key
    key = secrets.token_hex(10)
    with contextlib.suppress(HomeError):
        atomic_write(home / "page.key", key.encode())
    return key


class Page:
    """Serves requests until it is closed.

    If `port` is None, use `last_port`, or else the first free one from `FIRST_PORT` on, or any. `on_command` handles
    the buttons. `commands` are the command lines for `resume` and `status`, which the page shows once the peer is gone.
    Raises ConfigError if `port` is in use."""

    def __init__(
        self,
        port: int | None,
        dashboard: Dashboard,
        *,
        on_command: Callable[[dict[str, Any]], Mapping[str, Any] | None],
        key: str,
        phone: bool = False,
        last_port: int | None = None,
        commands: Mapping[str, str] = {},
    ) -> None:
        self.dashboard = dashboard
        self.on_command = on_command
        self.key = key
        self.commands = dict(commands)
        self._last: dict[str, Any] | None = None
        self._waiting: dict[tuple[str, bool], deque[object]] = {}
        listener = _listen("" if phone else HOST, port, last_port)
        self.port: int = listener.getsockname()[1]
        self.url = f"http://{HOST}:{self.port}/{key}"
        config = uvicorn.Config(
            self._application,
            interface="asgi3",
            loop="asyncio",
            http=_Connection,
            ws="none",
            lifespan="off",
            workers=1,
            proxy_headers=False,  # access depends on the client's real address
            log_config=None,
            log_level="critical",
            timeout_graceful_shutdown=1,
        )
        self._server = uvicorn.Server(config)
        self._thread = threading.Thread(target=self._server.run, args=([listener],), name="page", daemon=True)
        self._listener = listener
        self._thread.start()

    def phone_url(self) -> str | None:
        local = (ip for ip in usable_addresses() if ip.version == 4 and not ip.is_global)
        return next((self.url.replace(HOST, str(ip)) for ip in local), None)

    def close(self, last: Activity = STOPPED) -> None:
        """Tell the open pages in which state the peer ends, and stop serving."""
        self._last = self.dashboard.document(last)
        self._server.should_exit = True
        self._thread.join()
        self._listener.close()

    async def _application(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await asyncio.to_thread(self._respond, Request(scope))
        response.headers.update(PAGE_HEADERS)
        await response(scope, receive, send)

    def _respond(self, request: Request) -> Response:
        path = request["path"].strip("/")
        host = request.headers.get("Host", "")
        first, _, rest = path.partition("/")
        has_key = secrets.compare_digest(first.encode(), self.key.encode())
        is_allowed = has_key or (request.method == "GET" and request["client"][0] == HOST)
        is_for_us = host.partition(":")[0] in ("localhost", request["server"][0])
        if request.method not in ("GET", "POST"):
            return PlainTextResponse("use GET or POST", 501)
        if not has_key and re.fullmatch(KEY_PATTERN, first):
            return PlainTextResponse("this link is out of date; swarm status shows the current one", 403)
        if not (is_allowed and is_for_us and request.headers.get("Origin") in (None, f"http://{host}")):
            return PlainTextResponse("open the link that swarm status shows", 403)
        if request.method == "GET":
            return self._get(rest if has_key else path, request, has_key=has_key)
        try:
            return self._post(rest, request)
        except SwarmError as error:
            return PlainTextResponse(error.summary, 400 if isinstance(error, ConfigError) else 500)

    def _get(self, name: str, request: Request, *, has_key: bool) -> Response:
        if name == "":
            return HTMLResponse(PAGE_FILE.read_bytes())
        if name == "status.json":
            return Response(self._status(has_key=has_key), media_type="application/json")
        if name == "last.json":
            return StreamingResponse(self._await_last(request, has_key=has_key), media_type="application/json")
        if name == "attachment" and has_key and (file := self.dashboard.attachment()):
            return FileResponse(file, filename=file.name, media_type="application/gzip")
        if name == "metrics":
            return Response(self.dashboard.metrics(), media_type="text/plain; version=0.0.4")
        return PlainTextResponse("not found: use /, /status.json or /metrics; swarm status shows the page's link", 404)

    def _status(self, *, has_key: bool) -> str:
        document = self._last or self.dashboard.document()
        return _json(document | {"commands": self.commands} if has_key else public_status(document))

    async def _await_last(self, request: Request, *, has_key: bool) -> AsyncIterator[str]:
        """Yields the last status, or null if newer requests have displaced this one."""
        waiting = self._waiting.setdefault((request["client"][0], has_key), deque())
        waiting.append(ticket := object())
        if len(waiting) > (MAX_WAITING if has_key else 1):
            waiting.popleft()
        try:
            for tick in itertools.count():
                if self._last is not None or ticket not in waiting:
                    break
                if tick % round(IDLE_S / TICK_S) == 0:
                    yield " "  # keeps tunnels open, and finds out that a phone has gone
                await asyncio.sleep(TICK_S)
            yield "null" if self._last is None else self._status(has_key=has_key)
        finally:
            with contextlib.suppress(ValueError):
                waiting.remove(ticket)

    def _post(self, name: str, request: Request) -> Response:
        if name == "invite":
            invitation = self.dashboard.invite(request.query_params.get("name", ""))
            return Response(_json(invitation), media_type="application/json")
        if name not in ("pause", "resume", "finish"):
            return PlainTextResponse("not found: use pause, resume, finish or invite", 404)
        status = self.on_command({"command": name})
        if name == "resume" and status and status["pause"]:
            return PlainTextResponse(runnable(f"Still paused {status['pause']}; swarm limits changes that."))
        return PlainTextResponse("")


class _Connection(H11Protocol):
    """uvicorn's own limits apply only once a connection has sent a request."""

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        is_local = self.client is not None and not ipaddress.ip_address(self.client[0]).is_global
        if is_local and len(self.connections) <= MAX_BROWSER_CONNECTIONS:
            self.loop.call_later(IDLE_S, lambda: None if transport.is_closing() else self.shutdown())
        else:
            transport.abort()


def _json(document: object) -> str:
    """Escapes all but ASCII, unlike JSONResponse, which fails on file names that are not UTF-8."""
    return json.dumps(document, allow_nan=False)


def _listen(host: str, port: int | None, last_port: int | None) -> socket.socket:
    usual = [*filter(None, [last_port]), *range(FIRST_PORT, FIRST_PORT + PORTS), 0]
    for one in usual if port is None else [port]:
        with contextlib.suppress(OSError):
            return socket.create_server((host, one))
    raise ConfigError(
        f"cannot show the page on port {port}",
        why="another program uses that port, or it is reserved",
        do="leave out --page for any free one, or --page off for none",
    )
