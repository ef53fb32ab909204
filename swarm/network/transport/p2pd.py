"""Starts libp2p's daemon (hivemind's p2pd) with only the services that this program needs, and ends it with this
process.

`hivemind.P2P.create` would start it with a relay service and UPnP, in the temporary folder, and it would outlive a
killed parent. Here it is started through `watchdog.py`, and `P2P.replicate` attaches to it.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterable
from importlib.resources import files
from pathlib import Path
from typing import Any

from hivemind.p2p import P2P
from hivemind.utils.multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.home.control_socket import can_hold_socket
from swarm.host.own_process import own_process
from swarm.network.transport import watchdog
from swarm.network.transport.hivemind_patches import is_client_reading, patch_client
from swarm.network.transport.p2pd_limits import CHECK_S, P2pdGuard, limit_arguments, limit_environment
from swarm.network.wire.keys import Keypair
from swarm.network.wire.sockets import bound_socket, listen_error

START_TIMEOUT_S = 60.0
"""On an idle machine, p2pd takes 0.1 s to start. hivemind's own limit of 15 s fails on slow and busy ones"""
SHUTDOWN_S = 2.0
MAX_SOCKET_PATH = 60
"""The limit on the bytes of the folder's path. A Unix socket's path must be under 108 bytes, of which the runtime
folder takes 13 and the socket's name 30"""
CONFIG = '{"Relay": {"Enabled": false}}'
"""The relays of libp2p cut streams after 128 KiB, so nat/forwarder.py does their job. p2pd's flags can only enable its
relay service, which is on by default, serves anyone, and takes two thirds of the CPU time of a start"""

_watchdogs: weakref.WeakSet[subprocess.Popen[bytes]] = weakref.WeakSet()


def _close_inherited_pipes() -> None:
    """Otherwise a fork, such as a DataLoader's worker, would keep the daemon alive."""
    for process in _watchdogs:
        if process.stdin is not None:
            process.stdin.close()


os.register_at_fork(after_in_child=_close_inherited_pipes)


class P2pd:
    """One running p2pd and the hivemind `P2P` that talks to it. See `Daemon`."""

    can_punch_holes = True

    def __init__(self, p2p: P2P, process: subprocess.Popen[bytes], folder: Path) -> None:
        self.p2p = p2p
        self.folder = folder
        self._process = process
        self._guard = P2pdGuard(process.pid)

    @classmethod
    async def start(
        cls, keypair: Keypair, *, folder: Path, listen: list[str], announce: list[str], share_contacts: bool
    ) -> P2pd:
        """Start p2pd, as `start_daemon` describes."""
        for maddr in listen:
            _check_port_is_free(maddr)
        try:
            runtime = Path(tempfile.mkdtemp(prefix="p2p-", dir=socket_folder(folder)))
            key_file = runtime / "key"
            with os.fdopen(os.open(key_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(keypair.libp2p_bytes())
            config_file = runtime / "config.json"
            config_file.write_text(CONFIG)
        except OSError as error:
            raise NetworkError(f"cannot write to {folder}", why=str(error), do="choose another --home") from None
        # Everybody can read the arguments, so they name no folder of the user's where an address allows that.
        arguments = {
            "listen": f"/unix{'/proc/self/cwd' if sys.platform == 'linux' else runtime}/control",
            "id": key_file.name,
            "f": config_file.name,
            "natPortMap": "0",  # never change a stranger's router
            "autonat": "1",
            "relay": "0",  # or the flag's default would override CONFIG
            "relayService": "0",
            "idleTimeout": "0s",
            "tls": "1",
            **limit_arguments(),
        }
        if share_contacts:
            arguments["dhtServer" if listen else "dhtClient"] = "1"
        if listen:
            arguments["hostAddrs"] = ",".join(listen)
            if announce:
                arguments["announceAddrs"] = ",".join(announce)
        else:
            arguments["noListenAddrs"] = "1"
        program = str(files("hivemind.hivemind_cli") / "p2pd")
        daemon_words = [program, *(f"-{name}={value}" for name, value in arguments.items())]
        try:
            process = subprocess.Popen(
                **own_process("-I", "-S", watchdog.__file__, *daemon_words, environ=os.environ | limit_environment()),
                cwd=runtime,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        except OSError as error:
            shutil.rmtree(runtime, ignore_errors=True)
            raise NetworkError("cannot start libp2p's daemon", why=str(error)) from None
        _watchdogs.add(process)
        try:
            p2p = await _attach(process, runtime, listen)
            key_file.unlink(missing_ok=True)  # p2pd has read it
            daemon = cls(p2p, process, runtime)
            await daemon._guard.start(runtime / "control")
        except BaseException:  # even if the start is cancelled
            _end(process, runtime)
            raise
        return daemon

    def is_alive(self) -> bool:
        """Whether p2pd is running and hivemind's client reads its answers. The watchdog ends with p2pd, so its death
        is seen within a moment."""
        return self._process.poll() is None and is_client_reading(self.p2p)

    async def ping(self) -> None:
        """Wait for an answer from p2pd. The guard asks regularly, over a connection that works even while p2pd has no
        file left for a new one."""
        before = self._guard.num_answers
        while self._guard.num_answers == before:
            await asyncio.sleep(CHECK_S / 2)

    def protect_links(self, linked_peers: Callable[[], Iterable[str]]) -> None:
        self._guard.link_sources.append(linked_peers)

    async def addresses(self) -> list[str]:
        peer_id, maddrs = await self.p2p._client.identify()
        return [f"{maddr}/p2p/{peer_id.to_base58()}" for maddr in maddrs]

    async def stop(self) -> None:
        await self._guard.stop()
        with contextlib.suppress(Exception):  # hivemind's own shutdown may fail: what it leaves ends with the daemon
            await asyncio.wait_for(self.p2p.shutdown(), SHUTDOWN_S)
        await asyncio.get_running_loop().run_in_executor(None, self.end)

    def end(self) -> None:
        _end(self._process, self.folder)


async def _attach(process: subprocess.Popen[bytes], runtime: Path, listen: list[str]) -> P2P:
    """Wait until the daemon answers, and return hivemind's client for it."""
    # this prefix makes replicate() put the client's socket beside the daemon's
    attach: Any = type("SwarmP2P", (P2P,), {"_UNIX_SOCKET_PREFIX": f"/unix{runtime}/"})
    control = f"/unix{runtime}/control"
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_TIMEOUT_S
    while True:
        if process.poll() is not None:
            raise _start_error(_last_line(runtime / "daemon.log"), listen)
        try:
            p2p = await asyncio.wait_for(attach.replicate(Multiaddr(control)), max(deadline - loop.time(), 0.1))
            patch_client(p2p)
            return p2p
        except OSError, asyncio.IncompleteReadError:
            if loop.time() > deadline:
                raise NetworkError(
                    "libp2p's daemon did not start",
                    why=f"no answer within {START_TIMEOUT_S:.0f} s",
                    do="check the machine's load, then try again",
                ) from None
            await asyncio.sleep(0.02)


def _end(process: subprocess.Popen[bytes], folder: Path) -> None:
    assert process.stdin is not None
    with contextlib.suppress(OSError):
        process.stdin.close()  # the watchdog sees the end of its pipe and kills p2pd
    try:
        process.wait(timeout=10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    shutil.rmtree(folder, ignore_errors=True)


def _last_line(log: Path) -> str:
    with contextlib.suppress(OSError):
        lines = log.read_text(errors="replace").strip().splitlines()
        for line in reversed(lines):
            if "failed" in line or "error" in line.lower() or "panic" in line:
                return line[-400:]
        if lines:
            return lines[-1][-400:]
    return "no output"


def socket_folder(preferred: Path) -> Path:
    """A folder that can hold Unix sockets, and whose path is short enough. The caller reports a missing one."""
    for folder in (preferred, Path(tempfile.gettempdir())):
        if len(os.fsencode(folder)) < MAX_SOCKET_PATH and (can_hold_socket(folder) or not folder.is_dir()):
            return folder
    return Path("/tmp")


def _check_port_is_free(maddr: str) -> None:
    """Raises NetworkError if another program uses the port. Two p2pd would share it without an error (SO_REUSEPORT),
    and each would get half of the connections."""
    parts = maddr.split("/")  # "", ip4, HOST, tcp, PORT
    if len(parts) >= 5 and parts[1] in ("ip4", "ip6") and parts[3] == "tcp" and parts[4] != "0":
        bound_socket("/".join(parts[:5])).close()


def _start_error(reason: str, listen: list[str]) -> NetworkError:
    if "address already in use" in reason or "failed to listen" in reason:
        return listen_error(listen, reason)
    return NetworkError("libp2p's daemon exited early", why=reason, do="run again with -v and report the lines above")
