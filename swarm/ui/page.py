"""Serves a peer's web page, from one file that loads nothing from the web (page.html).

    GET   /  /status.json  /metrics               for programs on this machine
    GET   /KEY  /KEY/status.json  /KEY/metrics    the same, and with --phone also for the home network
    POST  /KEY/pause  /KEY/resume  /KEY/finish
    POST  /KEY/invite?name=NAME                   answers with a new invitation

The key is a secret in the home folder. Pages of other sites can neither read nor steer: a request must name this
machine by its address, which a site that points its own name here cannot do, and must come from no other origin.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import re
import secrets
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Any
from urllib.parse import parse_qs

from swarm.errors import ConfigError, HomeError, SwarmError
from swarm.host.home import atomic_write
from swarm.network.wire.interfaces import usable_addresses
from swarm.ui.dashboard import Dashboard

HOST, FIRST_PORT, PORTS = "127.0.0.1", 8390, 10
IDLE_S = 10.0
"""timeout after which an idle connection is closed"""
MAX_BROWSER_CONNECTIONS = 64
BROWSER_POLL_S = 3.0
"""a visible page polls more often than this"""
PAGE_HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "connect-src 'self'; frame-ancestors 'none'",
}


def page_key(home: Path) -> str:
    """The secret in the page's link. It is persistent, so an open page keeps working after a restart."""
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{20}", key := (home / "page.key").read_text(encoding="ascii")):
            return key
    key = secrets.token_hex(10)
    with contextlib.suppress(HomeError):
        atomic_write(home / "page.key", key.encode())
    return key


class Page:
    """Serves requests until it is closed."""

    def __init__(
        self,
        port: int | None,
        dashboard: Dashboard,
        *,
        on_command: Callable[[dict[str, Any]], object],
        key: str,
        phone: bool = False,
    ) -> None:
        """If `port` is None, use the first free one from `FIRST_PORT` on, or any. `on_command` handles the user's
        commands. Raises ConfigError if `port` is in use."""
        self.dashboard, self.on_command, self.key = dashboard, on_command, key
        self.read_at = float("-inf")
        self._server = _listen("" if phone else HOST, port, type("Handler", (_Handler,), {"page": self}))
        self.port = self._server.server_port
        self.url = f"http://{HOST}:{self.port}/{key}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.1,), name="page", daemon=True)
        self._thread.start()

    def phone_url(self) -> str | None:
        local = (ip for ip in usable_addresses() if ip.version == 4 and not ip.is_global)
        return next((self.url.replace(HOST, str(ip)) for ip in local), None)

    def wait_for_browsers(self) -> None:
        """Give open pages time to fetch the final state."""
        if time.monotonic() - self.read_at < BROWSER_POLL_S:
            time.sleep(BROWSER_POLL_S)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _Server(ThreadingHTTPServer):
    def server_bind(self) -> None:
        """Not the inherited method: that looks up this machine's name, which takes half a minute without a DNS
        server."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = HOST, self.server_address[1]
        self._slots = threading.Semaphore(MAX_BROWSER_CONNECTIONS)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return not ipaddress.ip_address(client_address[0]).is_global and self._slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with contextlib.suppress(OSError):  # the browser has closed the connection
                super().finish_request(request, client_address)
        finally:
            self._slots.release()


def _listen(host: str, port: int | None, handler: type[BaseHTTPRequestHandler]) -> _Server:
    for one in [port] if port is not None else [*range(FIRST_PORT, FIRST_PORT + PORTS), 0]:
        with contextlib.suppress(OSError):
            return _Server((host, one), handler)
    raise ConfigError(
        f"cannot show the page on port {port}",
        why="another program uses that port, or it is reserved",
        do="leave out --page for any free one, or --page off for none",
    )


class _Handler(BaseHTTPRequestHandler):
    page: Page
    timeout = IDLE_S

    def do_GET(self) -> None:
        name = self._admit(needs_key=self.client_address[0] != HOST)
        if name == "":
            self._answer(200, Path(__file__).with_name("page.html").read_text(encoding="utf-8"), "text/html")
        elif name == "status.json":
            document = self.page.dashboard.document()
            if not self._has_key():  # the prompts are from the user's files
                document["validations"] = [{**one, "samples": []} for one in document["validations"]]
            self._answer(200, json.dumps(document, allow_nan=False), "application/json")
            self.page.read_at = time.monotonic()
        elif name == "metrics":
            self._answer(200, self.page.dashboard.metrics(), "text/plain; version=0.0.4")
        elif name is not None:
            self._answer(404, "not found: use /, /status.json or /metrics; swarm status shows the page's link")

    def do_POST(self) -> None:
        name = self._admit(needs_key=True)
        if name in ("pause", "resume", "finish", "invite"):
            try:
                if name == "invite":
                    friend = parse_qs(self.path.partition("?")[2]).get("name", [""])[0]
                    self._answer(200, json.dumps(self.page.dashboard.invite(friend)), "application/json")
                else:
                    self.page.on_command({"command": name})
                    self._answer(200, "done")
            except SwarmError as error:
                self._answer(400 if isinstance(error, ConfigError) else 500, error.summary)
        elif name is not None:
            self._answer(404, "not found: use pause, resume, finish or invite")

    def _admit(self, *, needs_key: bool) -> str | None:
        """The path without the key. None: the request has been refused."""
        path, host = self.path.partition("?")[0].strip("/"), self.headers.get("Host", "")
        has_key = self._has_key()
        is_for_us = host.partition(":")[0] in ("localhost", self.connection.getsockname()[0])
        if is_for_us and self.headers.get("Origin") in (None, f"http://{host}") and (has_key or not needs_key):
            return path.partition("/")[2] if has_key else path
        self._answer(403, "open the link that swarm status shows")
        return None

    def _has_key(self) -> bool:
        return secrets.compare_digest(re.split("[/?]", self.path.lstrip("/"))[0].encode(), self.page.key.encode())

    def _answer(self, code: int, text: str, kind: str = "text/plain") -> None:
        body = text.encode()
        self.send_response(code)
        self.send_header("Content-Type", f"{kind}; charset=utf-8" if kind.startswith("text") else kind)
        for name, value in {**PAGE_HEADERS, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: Any) -> None:
        """Write nothing to the peer's terminal."""
