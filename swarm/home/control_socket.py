"""The socket in the home folder through which commands reach a running peer. Only the peer's user can open it.

A request is one line of JSON with a `command`. The answer is one line, with the peer's status or an `error`.

Python on Windows has no Unix sockets, and a drive with exFAT cannot hold one. There the peer listens on loopback, which
all users can reach. The socket's file then has the port and two secrets, and is as private as the peer's key. A command
sends the first secret before its request.
The peer sends the second before its answer, since another program may have the port of a peer that was killed.
"""

import contextlib
import json
import os
import secrets
import selectors
import socket
import socketserver
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

lazy import psutil

from swarm.errors import ConfigError, HomeError, SwarmError, one_line
from swarm.home.entries import UNREADABLE
from swarm.host import operations, system
from swarm.host.files import atomic_write, read_file, remove_file
lazy from swarm.home.run_store import RunStore

SOCKET_FILE = "control.sock"
MAX_COMMAND_BYTES, COMMAND_S = 65_536, 30.0
CHECKPOINT_POLL_S = 1.0
LOOPBACK = "127.0.0.1"
SECRET_BYTES = 16
_ADDRESS = struct.Struct(f"!H{SECRET_BYTES}s{SECRET_BYTES}s")

CommandHandler = Callable[[dict[str, Any]], dict[str, Any]]


class NotRunning(SwarmError):
    pass


class Suspended(SwarmError):
    pass


class ControlSocket(socketserver.ThreadingTCPServer):
    """Answers requests until it is closed. Only the peer that holds the home folder's lock may create it.

    The constructor raises HomeError if the socket cannot be created in this folder."""

    daemon_threads = True

    def __init__(self, home: Path, handle: CommandHandler) -> None:
        self.handle = handle
        self._file = home / SOCKET_FILE
        self.request_secret = b""
        self.answer_secret = b""
        try:
            remove_file(self._file)
            if not can_hold_socket(home):
                self.request_secret = secrets.token_bytes(SECRET_BYTES)
                self.answer_secret = secrets.token_bytes(SECRET_BYTES)
                super().__init__((LOOPBACK, 0), _ControlHandler)
            else:
                self.address_family = socket.AF_UNIX
                with _short_path(home) as path:
                    super().__init__(cast(Any, path), _ControlHandler)
        except (OSError, HomeError) as error:
            raise HomeError("swarm status, pause and finish cannot reach this peer", why=one_line(error)) from None
        threading.Thread(target=self.serve_forever, args=(0.1,), name="control", daemon=True).start()

    def server_activate(self) -> None:
        if self.request_secret:
            super().server_activate()
            port = self.socket.getsockname()[1]
            atomic_write(self._file, _ADDRESS.pack(port, self.request_secret, self.answer_secret))
        else:
            self._file.chmod(0o600)  # before the first connection
            super().server_activate()

    def close(self) -> None:
        self.shutdown()
        self.server_close()
        remove_file(self._file)


class _ControlHandler(socketserver.StreamRequestHandler):
    server: ControlSocket
    timeout = COMMAND_S

    def handle(self) -> None:
        with contextlib.suppress(OSError):  # the command has ended
            secret = self.server.request_secret
            if not secrets.compare_digest(self.rfile.read(len(secret)), secret):
                return
            try:
                answer = self.server.handle(dict(json.loads(self.rfile.readline(MAX_COMMAND_BYTES))))
            except SwarmError as error:
                answer = {"error": {"what": error.what, "why": error.why, "do": error.do}, "code": error.exit_code}
            except (ValueError, TypeError, KeyError) as error:
                answer = {"error": {"what": "the peer does not understand this request", "why": one_line(error)}}
            self.wfile.write(self.server.answer_secret + json.dumps(answer).encode() + b"\n")


def ask_peer(home: Path, command: str, **arguments: Any) -> dict[str, Any]:
    """Send a command to the peer of this home folder, and return its status. Raises NotRunning, or its SwarmError.

    The answer to `checkpoint` is awaited for as long as that checkpoint advances."""
    try:
        is_on_loopback = system.IS_WINDOWS or (home.expanduser() / SOCKET_FILE).is_file()
        exchange = _exchange_on_loopback if is_on_loopback else _exchange_on_unix_socket
        request = json.dumps({"command": command, **arguments}).encode() + b"\n"
        answer: dict[str, Any] = json.loads(exchange(home.expanduser(), request, command == "checkpoint"))
    except FileNotFoundError, ConnectionError, ValueError, struct.error:
        has_run = os.path.isdir(home.expanduser() / "runs")
        start = "resume it with swarm start" if has_run else "start a run first with swarm start MODEL DATA"
        do = f"{start}, or give another home folder: --home DIR"
        raise NotRunning(f"no peer is running in {home}", do=do) from None
    except OSError as error:
        do = "try again, as the user who started it. A peer that is short of memory can be silent for minutes"
        raise SwarmError(f"the peer in {home} does not answer", why=one_line(error), do=do) from None
    if "error" in answer:
        raise (ConfigError if answer.get("code") == ConfigError.exit_code else SwarmError)(**answer["error"])
    return answer


def status_in_run(home: Path, run_id: str | None) -> dict[str, Any]:
    """The status of this home folder's peer. Empty if it does not answer, or is in another run than `run_id`."""
    with contextlib.suppress(SwarmError):
        status = ask_peer(home, "status")
        if run_id in (None, status.get("run_id")):
            return status
    return {}


def text_states(home: Path, run_id: str | None = None) -> list[dict[str, str]]:
    """The name, id and state of each text as the running peer sees it. Empty if no peer is in that run."""
    return list(status_in_run(home, run_id).get("texts", []))


def can_hold_socket(folder: Path) -> bool:
    """Whether a Unix socket can be created in this folder."""
    if system.IS_WINDOWS:
        return False
    name = f".{secrets.token_hex(4)}.tmp"
    try:
        with socket.socket(socket.AF_UNIX) as probe, _short_path(folder, name) as path:
            probe.bind(path)
    except OSError:
        return False
    finally:
        with contextlib.suppress(OSError):  # some drivers leave a regular file
            remove_file(folder / name)
    return True


def _await_checkpoint(home: Path, link: socket.socket) -> None:
    """Return when the answer arrives. Raises TimeoutError."""
    timer = operations.StallTimer()
    waiting = operations.track("waiting for your peer's checkpoint", _stored_bytes(home), operations.WRITTEN)
    with waiting as operation, selectors.DefaultSelector() as selector:
        selector.register(link, selectors.EVENT_READ)
        while not selector.select(CHECKPOINT_POLL_S):
            operation.done = _unfinished_bytes(home)
            if timer.has_stalled(operation.done):
                raise TimeoutError(f"its checkpoint has not advanced for {timer.limit_s:.0f} s")


def _unfinished_bytes(home: Path) -> int:
    """The size of the objects that the peer is writing, which are leased for that (store/objects.py)."""
    with contextlib.suppress(OSError):  # a checkpoint has just been completed
        leases = [lease for store in RunStore.all_in(home) for lease in store.objects.glob("lease-writing-*")]
        return sum(file.stat().st_size for one in leases for file in one.parent.glob(f"*-{one.suffix[1:]}.*"))
    return 0


def _stored_bytes(home: Path) -> int:
    """The size of the last checkpoint of the current run, or 0."""
    with contextlib.suppress(*UNREADABLE):
        store = RunStore.all_in(home)[0]
        manifest = json.loads(max(store.checkpoints.glob("[0-9]*/manifest.json")).read_bytes())
        files = [file for one in manifest["fragments"] for file in store.objects.glob(f"*-{one['digest']}.*")]
        return sum(file.stat().st_size for file in files)
    return 0


def _refuse_if_suspended(home: Path) -> None:
    """Raises Suspended, as after Ctrl+Z. The request would otherwise take effect whenever the peer continues."""
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        pid = int((home / "lock").read_text("ascii"))
        if psutil.Process(pid).status() == psutil.STATUS_STOPPED:
            do = f"let it continue with fg in its terminal, or with kill -CONT {pid}, and try again"
            raise Suspended(f"the peer in {home} is suspended", why="Ctrl+Z or SIGSTOP has halted it", do=do)


def _exchange_on_unix_socket(home: Path, request: bytes, writes_checkpoint: bool) -> bytes:
    with socket.socket(socket.AF_UNIX) as link, _short_path(home) as path:
        link.settimeout(COMMAND_S)
        link.connect(path)
        _refuse_if_suspended(home)
        link.sendall(request)
        if writes_checkpoint:
            _await_checkpoint(home, link)
        with link.makefile("rb") as lines:
            return lines.readline()


def _exchange_on_loopback(home: Path, request: bytes, writes_checkpoint: bool) -> bytes:
    port, request_secret, answer_secret = _ADDRESS.unpack(read_file(home / SOCKET_FILE))
    with socket.create_connection((LOOPBACK, port), COMMAND_S) as link, link.makefile("rb") as lines:
        _refuse_if_suspended(home)
        link.sendall(request_secret + request)
        if writes_checkpoint:
            _await_checkpoint(home, link)
        if not secrets.compare_digest(lines.read(SECRET_BYTES), answer_secret):
            raise ConnectionRefusedError("another program has the peer's port")
        return lines.readline()


@contextlib.contextmanager
def _short_path(home: Path, name: str = SOCKET_FILE) -> Iterator[str]:
    """Yields a short path to the socket, since about 100 bytes are the limit. Linux has an alias for an open folder."""
    folder = os.open(home, os.O_RDONLY)
    try:
        alias = Path(f"/proc/self/fd/{folder}")
        yield str((alias if alias.is_dir() else home) / name)
    finally:
        os.close(folder)


def ask_to_finish(peer: subprocess.Popen[Any], home: Path) -> None:
    """Make a child process with this home folder finish as after Ctrl+C. On Windows, one that does not answer is
    killed: it is starting or ending, and has nothing to hand over."""
    if system.IS_WINDOWS and peer.poll() is None:
        with contextlib.suppress(SwarmError, psutil.Error):
            answering = psutil.Process(ask_peer(home, "status")["pid"])
            if any(process.pid == peer.pid for process in (answering, *answering.parents())):
                ask_peer(home, "finish")
                return
    peer.terminate()
