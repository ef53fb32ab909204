"""The libp2p host of a peer, which links and the DHT use: p2pd on Linux and macOS, and py-libp2p on Windows, for which
p2pd is not built. Both speak the same protocols, and both have the interface of hivemind's `P2P`."""

import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Protocol

from swarm.errors import ConfigError, NetworkError
from swarm.network.wire.keys import Keypair
from swarm.network.wire.sockets import with_known_ports

TRANSPORT_VARIABLE = "SWARM_TRANSPORT"
P2PD, PY_LIBP2P = "p2pd", "py-libp2p"


class Daemon(Protocol):
    p2p: Any
    folder: Path
    """A private folder, which is removed when the daemon ends"""
    can_punch_holes: bool
    """Whether it dials from the port that it listens on"""

    def is_alive(self) -> bool: ...

    async def ping(self) -> None:
        """Wait until the daemon has answered a request."""

    def protect_links(self, linked_peers: Callable[[], Iterable[str]]) -> None:
        """Keep the connections of these peers when there are too many."""

    async def addresses(self) -> list[str]:
        """This peer's addresses, with its peer id. Not all of them can be reached from everywhere."""

    async def stop(self) -> None:
        """End the daemon and remove its folder. It may be called twice."""

    def end(self) -> None:
        """End the daemon without the event loop, in case the loop is unresponsive."""


def chosen_transport() -> str:
    """The name of the transport to use. Raises ConfigError if the environment names one that this system does not
    have."""
    available = [PY_LIBP2P] if sys.platform == "win32" else [P2PD, PY_LIBP2P]
    chosen = os.environ.get(TRANSPORT_VARIABLE, "").strip() or available[0]
    if chosen not in available:
        raise ConfigError(
            f"{TRANSPORT_VARIABLE}={chosen[:80]!r} is not a transport of this system",
            why=f"it has {' and '.join(available)}",
            do=f"unset {TRANSPORT_VARIABLE}",
        )
    return chosen


async def start_daemon(
    keypair: Keypair,
    *,
    folder: Path,
    listen: list[str],
    announce: list[str],
    accept_incoming: bool = True,
    share_contacts: bool = True,
) -> Daemon:
    """Start the daemon, with its files below `folder`. Raises NetworkError with the reason, such as a port in use.

    `share_contacts`: join libp2p's own DHT, in which daemons tell each other of their peers and dial those."""
    if not accept_incoming:
        listen = announce = []
    listen, announce = with_known_ports(listen, announce)
    if chosen_transport() == P2PD:
        from swarm.network.transport.p2pd import P2pd

        return await P2pd.start(keypair, folder=folder, listen=listen, announce=announce, share_contacts=share_contacts)
    try:
        from swarm.network.transport.py_libp2p.thread_daemon import ThreadDaemon
    except ImportError as error:
        do = "run the installer again" if sys.platform == "win32" else f"unset {TRANSPORT_VARIABLE}"
        raise NetworkError("py-libp2p cannot be loaded", why=str(error), do=do) from None
    return await ThreadDaemon.start(
        keypair, folder=folder, listen=listen, announce=announce, share_contacts=share_contacts
    )
