"""Limits on connections and incoming links.

Anyone can create new peer ids, so a limit per peer id is not enough. Half of the slots are reserved for peers that take
part in the run. The other half accepts any peer while there is room. Once it is half full, each network gets only a few
slots, so that one network cannot lock out all others. Many peers behind one address still get in, because each leaves
that half as soon as it has sent its status.
"""

import contextlib
import functools
import ipaddress
import sys
from collections.abc import Callable, Iterable
from typing import Protocol

from swarm.network.wire.maddr import host_and_port

MAX_LINKS, MAX_LINKS_OF_ONE_PEER = 512, 4
MAX_CONNECTIONS = 2 * MAX_LINKS
"""The most connections of libp2p, in both directions. They carry the links and the requests of the DHT"""
MAX_CONNECTIONS_OF_ONE_PEER = 8
OPEN_FILES = 8 * MAX_LINKS
"""The files for links in both directions, and for everything else. macOS allows 256 by default. It is also the most
that p2pd gets: one for each connection, link and end of a forwarded link"""
MAX_STRANGERS = MAX_LINKS // 2
ROOMY = MAX_STRANGERS // 2
"""The limit per network applies once unknown peers have this many links"""
MAX_OF_ONE_NETWORK = 8
PREFIX_BITS = {4: 24, 6: 48}
"""The prefix length that identifies one home or company network, by IP version"""

IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network


class PeerAddress(Protocol):
    """The other end of a link."""

    @property
    def peer_id(self) -> str: ...

    @property
    def observed_maddr(self) -> str: ...


def raise_open_file_limit() -> None:
    """Raise the limit on open files of this process and the daemon that it starts, as far as the hard limit allows."""
    if sys.platform == "win32":  # it has no limit on sockets
        return
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < OPEN_FILES:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard if 0 <= hard < OPEN_FILES else OPEN_FILES, hard))


def has_capacity(peer_id: str, maddr: str, links: Iterable[PeerAddress], *, is_known: Callable[[str], bool]) -> bool:
    """Whether that peer, connecting from `maddr`, may open one more link in addition to `links`."""
    links = list(links)
    if len(links) >= MAX_LINKS or sum(link.peer_id == peer_id for link in links) >= MAX_LINKS_OF_ONE_PEER:
        return False
    if is_known(peer_id):
        return True
    strangers = [link for link in links if not is_known(link.peer_id)]
    network = network_of(maddr)
    if len(strangers) < ROOMY or network is None:
        return len(strangers) < MAX_STRANGERS
    neighbors = sum(network_of(link.observed_maddr) == network for link in strangers)
    return len(strangers) < MAX_STRANGERS and neighbors < MAX_OF_ONE_NETWORK


@functools.lru_cache(maxsize=4 * MAX_LINKS)
def network_of(maddr: str) -> IpNetwork | None:
    """The network of an address. None on this machine, or if it has no IP address."""
    place = host_and_port(maddr)
    ip = ipaddress.ip_address(place[0]) if place is not None else None
    if ip is None or ip.is_loopback:
        return None
    return ipaddress.ip_network((ip, PREFIX_BITS[ip.version]), strict=False)
