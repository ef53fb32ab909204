"""Shared by the peers of all systems: the network interface, values for other peers, and timeouts."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

START_S = 120.0


def interface_of(ip: str) -> str:
    """Name of the network interface with that address, for GLOO_SOCKET_IFNAME."""
    import psutil

    for name, addresses in psutil.net_if_addrs().items():
        if any(address.family == socket.AF_INET and address.address == ip for address in addresses):
            return str(name)
    raise SystemExit(f"no network interface of this host has the address {ip}")


def publish(file: Path, text: str) -> None:
    """Pass a value from the first peer to the others, through the disk that the lab's hosts share."""
    temporary = file.with_suffix(".tmp")
    temporary.write_text(text)
    os.replace(temporary, file)


def published(file: Path) -> str:
    """Wait for a value that the first peer publishes."""
    deadline = time.monotonic() + START_S
    while not file.exists():
        if time.monotonic() > deadline:
            raise SystemExit(f"peer 0 has not written {file} within {START_S:.0f} s")
        time.sleep(0.1)
    return file.read_text()


def within(seconds: float, action: Callable[[], object]) -> bool:
    """Run `action`. Returns False if it fails or times out; it is not cancelled."""
    done = threading.Event()

    def attempt() -> None:
        with contextlib.suppress(Exception):
            action()
            done.set()

    thread = threading.Thread(target=attempt, daemon=True)
    thread.start()
    thread.join(seconds)
    return done.is_set()
