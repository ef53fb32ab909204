"""Decides which addresses received from other peers may be dialed.

Any peer can claim any address for itself or for others. A peer on the internet must not make this one dial machines in
its local network, or services of this machine. So an address must have at least the scope of the connection that
reported it: a peer on the internet may report only public addresses, a peer in the local network also local ones, and
only a peer on this machine loopback addresses.

There is one exception. Two peers in the same home often know each other only through a third one outside, and their
router does not connect them through its outside address. So addresses in this machine's own networks are allowed from
anywhere, with ports that no system service has.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Iterable, Sequence

from swarm.network.wire.interfaces import IpAddress, interface_addresses
from swarm.network.wire.maddr import host_and_port, host_of, host_scope, is_forwarded, is_public

MIN_PORT = 1024
"""System services use lower ports"""
SHARED_BITS = {4: 16, 6: 48}
"""The length of the prefix that two addresses of one local network share, by IP version"""
MAX_HEARSAY_MADDRS = 2
LOOK_UP_S = 5.0


def reaches_as_far(host: str, *, seen: str | None) -> bool:
    """Whether the IP address `host` has at least the scope of `seen`, the source of the connection that named it.
    If `seen` is None, `host` must be on the internet."""
    return host_scope(host) >= (3 if seen is None else host_scope(seen))


def allowed_maddrs(maddrs: Iterable[str], *, seen: str | None, own: Sequence[IpAddress]) -> list[str]:
    """Return the addresses that may be dialed. `own` has this machine's addresses."""
    allowed = []
    for maddr in maddrs:
        place = host_and_port(maddr)
        if place is not None and _is_allowed(*place, seen, own):
            allowed.append(maddr)
    return allowed


def choose_maddrs(maddrs: Iterable[str], *, seen: str | None, own: Sequence[IpAddress]) -> list[str]:
    """Choose at most two of the addresses that others name for a peer: one on the internet, and the one that is nearest
    to this machine."""
    allowed = allowed_maddrs(maddrs, seen=seen, own=own)
    public = [maddr for maddr in allowed if is_public(maddr)]
    local = sorted(set(allowed) - set(public), key=lambda maddr: (-_shared_bits(str(host_of(maddr)), own), maddr))
    best_first = public[:1] + local[:1] + public[1:] + local[1:]
    return best_first[:MAX_HEARSAY_MADDRS]


def own_addresses() -> list[IpAddress]:
    """The IP addresses of this machine's network interfaces."""
    return [ip for _, ip in interface_addresses()]


async def look_up(maddrs: Iterable[str]) -> list[str]:
    """Resolve the host names in these addresses, since a name could point to any machine."""
    found: list[str] = []
    for maddr in maddrs:
        parts = maddr.split("/")
        if len(parts) < 5 or not parts[1].startswith("dns") or is_forwarded(maddr):
            found.append(maddr)
            continue
        loop = asyncio.get_running_loop()
        try:
            looking = loop.getaddrinfo(parts[2], None, type=socket.SOCK_STREAM)
            hosts = {str(place[0]) for *_, place in await asyncio.wait_for(looking, LOOK_UP_S)}
        except OSError, UnicodeError:
            continue
        found += ["/".join(["", f"ip{6 if ':' in host else 4}", host, *parts[3:]]) for host in sorted(hosts)]
    return found


def _is_allowed(host: str, port: int, seen: str | None, own: Sequence[IpAddress]) -> bool:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    if ip.is_multicast or ip.is_unspecified:
        return False
    is_near = ip in own or _shared_bits(host, own) >= SHARED_BITS[ip.version]
    return reaches_as_far(host, seen=seen) or (host_scope(host) == 2 and is_near and port >= MIN_PORT)


def _shared_bits(host: str, own: Sequence[IpAddress]) -> int:
    """Leading bits that an address has in common with the nearest one of this machine. 0 if it is the same: the
    bridges of containers have the same address on many machines."""
    ip = ipaddress.ip_address(host)
    alike = [other for other in own if other.version == ip.version]
    if ip in alike:
        return 0
    return max((ip.max_prefixlen - (int(ip) ^ int(other)).bit_length() for other in alike), default=0)
