"""libp2p multiaddresses: parse them, rank them by how far they reach, and make the command that joins a swarm.

Format: https://multiformats.io/multiaddr/ - /ip4/203.0.113.7/tcp/31337/p2p/12D3KooW...

A forwarded address names a forwarder and then the peer behind it: FORWARDER/p2p-circuit/p2p/PEER_ID. FORWARDER is a
full address, or only /p2p/FORWARDER_ID. The notation is libp2p's; the forwarding is not (nat/forwarder.py).
"""

import ipaddress
import re
import shlex
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from hivemind.p2p import PeerID
from hivemind.utils.multiaddr import Multiaddr

from swarm.errors import ConfigError
from swarm.home.address_key import with_key, without_key
from swarm.host.hardware.sensors import is_behind_wsl_nat
from swarm.network.wire.interfaces import interface_addresses
from swarm.network.wire.keys import MAX_PEER_ID_CHARACTERS
from swarm.network.wire.relay_address import is_relayed, relay_in, through_relay

INTERNET_SCOPE = 3
EXAMPLE = "/ip4/203.0.113.7/tcp/31337/p2p/12D3KooW..."
MAX_MADDR_CHARACTERS = 400
_FORWARDED = re.compile(r"(?P<via>(?:(?:/[^/]+){4})?/p2p/(?P<id>[1-9A-HJ-NP-Za-km-z]{20,80}))/p2p-circuit/p2p/[^/]+")


class ForwarderAddress(NamedTuple):
    peer_id: str
    maddr: str | None
    """The forwarder's own full address, or None if only its id is given"""


def through(forwarder: str, peer_id: str) -> str:
    """The address of `peer_id` behind a forwarder, which is given by its full address or by its id."""
    return f"{forwarder if forwarder.startswith('/') else f'/p2p/{forwarder}'}/p2p-circuit/p2p/{peer_id}"


def is_forwarded(maddr: str) -> bool:
    return "/p2p-circuit" in maddr


def forwarders_in(maddrs: Iterable[str]) -> list[ForwarderAddress]:
    """The forwarders that these addresses lead through."""
    matches = filter(None, (_FORWARDED.fullmatch(without_key(maddr)) for maddr in maddrs))
    return [ForwarderAddress(one["id"], None if one["via"].startswith("/p2p/") else one["via"]) for one in matches]


def located_forwarders(maddrs: Iterable[str]) -> list[str]:
    """The full addresses of the forwarders that these addresses lead through, if they contain one."""
    return [forwarder.maddr for forwarder in forwarders_in(maddrs) if forwarder.maddr is not None]


def peer_id_of(maddr: str) -> str:
    """The peer id at the end of a full address. Raises ConfigError if there is none or the rest is not a valid
    address."""
    try:
        if len(maddr) > MAX_MADDR_CHARACTERS:
            raise ValueError(f"it is longer than {MAX_MADDR_CHARACTERS} characters")
        address, found, peer_id = without_key(maddr).rpartition("/p2p/")  # through a relay there are two
        if not found:
            raise ValueError("it does not end with /p2p/ and a peer id")
        _check_peer_id(peer_id)
        Multiaddr(address)
    except Exception as error:  # the multiaddr library raises many kinds
        raise ConfigError(
            f"{maddr[:300]!r} is not the address of a peer",
            why=str(error)[:300] or type(error).__name__,
            do=f"copy the whole line that the other peer printed; an address looks like {EXAMPLE}",
        ) from None
    return peer_id


def host_and_port(maddr: str) -> tuple[str, int] | None:
    """(IP address, TCP port); None if the address has none."""
    parts = maddr.split("/")
    if len(parts) < 5 or parts[1] not in ("ip4", "ip6") or parts[3] != "tcp" or "p2p-circuit" in parts:
        return None  # through a relay the first address is the relay's
    return (parts[2], int(parts[4])) if re.fullmatch("[0-9]{1,5}", parts[4]) else None


def host_of(maddr: str | None) -> str | None:
    """The IP address in an address, if there is one."""
    place = host_and_port(maddr or "")
    return place[0] if place is not None else None


def without_peer_id(maddr: str, peer_id: str) -> Multiaddr | None:
    """The address at which `peer_id` can be dialed, from untrusted text. None if it is not a valid address, or
    another peer's."""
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
        raise ValueError("the peer id is incomplete")


def maddr_scope(maddr: str) -> int:
    """How far an address reaches: 3 the internet, 2 the local network, 1 containers and relays, 0 this machine."""
    address = host_and_port(maddr)
    if address is None:
        return INTERNET_SCOPE if maddr.startswith("/dns") else 1
    return host_scope(address[0])


def is_public(maddr: str) -> bool:
    """Whether the address can be reached from the internet."""
    return maddr_scope(maddr) == INTERNET_SCOPE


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
    return INTERNET_SCOPE if ip.is_global else 2  # 100.64.0.0/10, behind a carrier's NAT, is not the internet


def ranked(maddrs: list[str]) -> list[str]:
    """The farthest-reaching addresses first; those that reach equally far keep their order."""
    return sorted(maddrs, key=lambda maddr: -maddr_scope(maddr))


def best_maddrs(maddrs: list[str]) -> list[str]:
    """One address of each network, up to four, the farthest-reaching first. An address that reaches only this machine
    or its containers is used if there is no other."""
    least_scope = min(2, max(map(maddr_scope, maddrs), default=0))
    chosen = list[str]()
    for maddr in ranked(maddrs):
        if _network_of(maddr) not in map(_network_of, chosen) and maddr_scope(maddr) >= least_scope:
            chosen.append(maddr)
    return chosen[:4]


def join_command(maddrs: list[str], *, others: Sequence[str] = (), ticket: str = "", key: str = "") -> str:
    """The command with which another person joins. It has this peer's best addresses, and those through its
    rendezvous peers and its relay.

    `others`: addresses of more peers, the best first. One that reaches as far is added, in case this peer is away.
    `key`: of an open run."""
    direct = [one for one in maddrs if not is_forwarded(one)]
    forwarded = [one for one in maddrs if is_forwarded(one)]
    rendezvous = located_forwarders(forwarded)
    farthest = max(map(maddr_scope, [*direct, *rendezvous]), default=0)
    chosen = [maddr for maddr in best_maddrs(direct) if maddr_scope(maddr) >= min(2, farthest)]
    more = [one for one in others if maddr_scope(one) >= farthest and not is_forwarded(one)] + [
        through(via, one.rpartition("/")[2])
        for one in others
        for forwarder in forwarders_in([one])
        for via in rendezvous
        if via.endswith(f"/{forwarder.peer_id}")
    ]
    if relay := relay_in(maddrs):
        more = [through_relay(one.rpartition("/")[2], relay) for one in others if is_relayed(one)] + more
    more = [one for one in more if one not in maddrs]
    addresses = [with_key(maddr, key) for maddr in (*chosen, *forwarded, *more[:1])]
    words = ["python", "-m", "swarm.peer", "--initial-peers", *addresses]
    return shlex.join([*words, "--ticket", ticket] if ticket else words)


def _network_of(maddr: str) -> tuple[int, bool, str]:
    """A key that distinguishes the IPv4 internet, the IPv6 internet, the home network and a VPN."""
    scope = maddr_scope(maddr)
    is_ipv6 = maddr.startswith("/ip6")
    return scope, is_ipv6, maddr.partition(".")[0] if scope == 2 and not is_ipv6 else ""


def who_can_join(maddrs: Sequence[str]) -> str:
    """A hint on who cannot reach these addresses and how to fix that; empty if they are public."""
    if relay_in(maddrs):
        return ""
    maddrs = [*maddrs, *located_forwarders(maddrs)]
    public = [maddr for maddr in maddrs if is_public(maddr)]
    if any(not maddr.startswith("/ip6") for maddr in public):
        return ""
    if public:
        return "From outside your network this needs IPv6, and your router must open the port."
    local = {maddr.split("/")[2] for maddr in maddrs if maddr_scope(maddr) == 2}
    if local and is_behind_wsl_nat() and local <= {str(ip) for name, ip in interface_addresses() if name == "eth0"}:
        return (
            "This works only on this machine, because WSL2 has a network of its own. Turn on mirrored networking and "
            "add its firewall rule (docs/hardware.md), or use a relay: swarm invite --relay public."
        )
    if local:
        return (
            "This works only in your own network or VPN. For friends elsewhere, use swarm invite NAME --relay public, "
            "or see docs/clubs.md for --open-port and --rendezvous."
        )
    return "This works only on this machine: it listens on no network interface."
