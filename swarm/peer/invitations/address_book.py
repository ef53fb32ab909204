"""The addresses of other peers in the home folder."""

import asyncio
import contextlib
from collections.abc import Iterable

from swarm.errors import ConfigError, HomeError
from swarm.home.home import Home
from swarm.network.wire.maddr import is_forwarded, located_forwarders, peer_id_of, ranked

ADDRESSES_PER_PEER = 3
"""Cap that keeps one peer from filling the address book. The most widely reachable addresses are kept"""


class AddressBook:
    """Addresses of all peers that this one has ever met: written while it runs, read when it resumes or is alone."""

    def __init__(self, home: Home, *, me: str) -> None:
        self._home = home
        self._me = me
        self._new: list[str] = []
        self._writing: asyncio.Task[None] | None = None

    def known_peers(self) -> dict[str, list[str]]:
        """Peer id -> full addresses. The peer that was met last comes first."""
        others: dict[str, list[str]] = {}
        for maddr in self._home.address_book:
            with contextlib.suppress(ConfigError):
                if peer_id_of(maddr) != self._me and not located_forwarders([maddr]):
                    others.setdefault(peer_id_of(maddr), []).append(maddr)
        return others

    def remember(self, peers: Iterable[list[str]]) -> None:
        """Save the addresses of each of these peers. From the event loop, which does not wait for the disk."""
        for maddrs in peers:
            self._new += [maddr for maddr in ranked(maddrs) if not is_forwarded(maddr)][:ADDRESSES_PER_PEER]
            # a forwarder or relay with a location would count as one that the user has named
            for prefix in ("/p2p/", "/p2p-circuit/"):
                self._new += [maddr for maddr in maddrs if is_forwarded(maddr) and maddr.startswith(prefix)][:1]
        if self._new and (self._writing is None or self._writing.done()):
            self._writing = asyncio.create_task(self._write())

    async def _write(self) -> None:
        while self._new:
            new = self._new
            self._new = []
            with contextlib.suppress(HomeError):  # a full disk; a peer can do without the address book
                await asyncio.to_thread(self._home.remember, new)
