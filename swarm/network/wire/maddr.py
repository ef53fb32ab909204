"""libp2p multiaddresses: parse them, rank them by how far they reach, and make the command that joins a swarm.

Format: https://multiformats.io/multiaddr/ - /ip4/203.0.113.7/tcp/31337/p2p/12D3KooW...
"""

from __future__ import annotations

import ipaddress
import re
import shlex
from collections.abc import Sequence

from hivemind.p2p import PeerID
from hivemind.utils.multiaddr import Multiaddr

from swarm.errors import ConfigError
from swarm.network.wire.keys import MAX_PEER_ID_CHARACTERS

EXAMPLE = "/ip4/203.0.113.7/tcp/31337/p2p/12D3KooW..."
MAX_MADDR_CHARACTERS = 400


def peer_id_of(maddr: str) -> str:
    """The peer id at the end of a full address. Raises ConfigError where there is none or the rest is no address."""
    try:
        if len(maddr) > MAX_MADDR_CHARACTERS:
            raise ValueError(f"it is longer than {MAX_MADDR_CHARACTERS} characters")
        address, found, peer_id = maddr.rpartition("/p2p/")  # the last one: through a relay there are two
        if not found:
            raise ValueError("it does not end with /p2p/ and a peer id")
        _check_peer_id(peer_id)
        Multiaddr(address)
    except Exception as error:  # the multiaddr library raises many kinds
        raise ConfigError(
            f"{maddr[:300]!r} is not the address of a peer", why=str(error)[:300] or type(error).__name__,
            do=f"copy the whole line that the other peer printed; an address looks like {EXAMPLE}",
        ) from None
    return peer_id


def host_and_port(maddr: str) -> tuple[str, int] | None:
    """(IP address, TCP port); None where the address has none."""
    parts = maddr.split("/")
    if len(parts) < 5 or parts[1] not in ("ip4", "ip6") or parts[3] != "tcp" or "p2p-circuit" in parts:
        return None  # through a relay the first address is the relay's
    return (parts[2], int(parts[4])) if re.fullmatch("[0-9]{1,5}", parts[4]) else None


def host_of(maddr: str | None) -> str | None:
    """The IP address in an address, if there is one."""
    place = host_and_port(maddr or "")
    return place[0] if place is not None else None


def without_peer_id(maddr: str, peer_id: str) -> Multiaddr | None:
    """The address at which `peer_id` can be dialled, from a stranger's text. None where that is no address, or another
    peer's."""
    address = maddr.removesuffix(f"/p2p/{peer_id}")
    if len(maddr) > MAX_MADDR_CHARACTERS or ("/p2p/" in address and not address.endswith("/p2p-circuit")):
        return None
    try:
        return Multiaddr(address)
    except Exception:  # the multiaddr library raises many kinds
        return None


def _check_peer_id(text: str) -> None:
    if len(text) > MAX_PEER_ID_CHARACTERS:
        raise ValueError("the peer id is too long")
    raw = PeerID.from_base58(text)
    if len(raw.to_bytes()) not in (34, 38) or raw.to_base58() != text:
        raise ValueError("the peer id is not whole")


def maddr_scope(maddr: str) -> int:
    """How far an address reaches: 3 the internet, 2 the local network, 1 containers and relays, 0 this machine."""
    address = host_and_port(maddr)
    if address is None:
        return 3 if maddr.startswith("/dns") else 1
    return host_scope(address[0])


def host_scope(host: str) -> int:
    """How far an IP address reaches; see `maddr_scope`."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return 1
    ip = getattr(ip, "ipv4_mapped", None) or ip  # ::ffff:127.0.0.1 is this machine
    if ip.is_loopback or ip.is_unspecified:
        return 0
    if ip.is_link_local or ip in ipaddress.ip_network("172.17.0.0/16"):
        return 1  # docker's default bridge cannot be reached from outside
    return 3 if ip.is_global else 2  # 100.64.0.0/10, behind a carrier's NAT, is not the internet


def ranked(maddrs: list[str]) -> list[str]:
    """The farthest-reaching addresses first; those that reach equally far keep their order."""
    return sorted(maddrs, key=lambda maddr: -maddr_scope(maddr))


def join_command(maddrs: list[str], *, others: Sequence[str] = (), ticket: str = "") -> str:
    """The command with which another person joins. It has an address of each network that this peer is in, up to
    four; one that reaches only this machine or its containers is in it where there is no other. `others`: addresses of
    more peers, the best first. One that reaches as far is added, in case the first peer is away."""
    farthest = max(map(maddr_scope, maddrs), default=0)
    chosen: list[str] = []
    for maddr in ranked(maddrs):
        if _network_of(maddr) not in map(_network_of, chosen) and maddr_scope(maddr) >= min(2, farthest):
            chosen.append(maddr)
    more = [maddr for maddr in others if maddr_scope(maddr) >= farthest and maddr not in maddrs]
    words = ["python", "-m", "swarm.peer", "--initial-peers", *chosen[:4], *more[:1]]
    return shlex.join([*words, "--ticket", ticket] if ticket else words)


def _network_of(maddr: str) -> tuple[int, bool, str]:
    """Tells apart the internet by IPv4 and by IPv6, the home network, and a VPN."""
    scope, is_ipv6 = maddr_scope(maddr), maddr.startswith("/ip6")
    return scope, is_ipv6, maddr.partition(".")[0] if scope == 2 and not is_ipv6 else ""


def who_can_join(maddrs: Sequence[str]) -> str:
    """Who cannot use these addresses, and what helps; empty where everybody can."""
    public = [maddr for maddr in maddrs if maddr_scope(maddr) == 3]
    if any(not maddr.startswith("/ip6") for maddr in public):
        return ""
    if public:
        return "From outside your network this needs IPv6, and your router must let the port in."
    if any(maddr_scope(maddr) == 2 for maddr in maddrs):
        return (
            "This works only in your own network or VPN. For friends elsewhere: add --open-port, forward a port, turn "
            "on IPv6, share a VPN such as Tailscale, or let a friend with a public address start the run."
        )
    return "This works only on this machine: it listens in no network."
