"""Finds out whether other peers can dial this one. It asks them, because no machine can know that by itself.

A peer asks a few others to open a plain TCP connection to the address that they see it come from, at the port that it
listens on, and to look for libp2p's greeting there. They connect nowhere else, so a stranger cannot use them to scan
other machines. Their answers give one of three results:

    public     others can dial it. It opens rounds, reduces parts, and introduces peers behind routers to each other
    punched    behind a router that keeps a connection's port whatever its destination ("cone"): others can dial it
               after a third peer has introduced them (hole_punching.py)
    outbound   behind a router that picks a new port for each destination ("symmetric"), or without a listening port: it
               dials others and cannot be dialed. Others reach it through a forwarder (forwarder.py). It trains and
               contributes in full, and leaves opening rounds and reducing parts to public peers if there are any
"""

import asyncio
import contextlib
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass

from swarm.errors import NetworkError, PeerRefused
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.maddr import host_and_port, host_scope

PROBE_S = 5.0
CONNECT_S = 2.0
"""The time for TCP's first attempt and its repetition after a second. Routers drop both silently, so every peer behind
one waits this long at its start"""
GREETING = b"/multistream/1.0.0"
PROBES = CallRate(0.5, burst=20)
MAX_ASKED = 3

PUBLIC, PUNCHED, OUTBOUND, UNKNOWN = "public", "punched", "outbound", ""


@dataclass(frozen=True)
class Sighting:
    """The answer of a peer that was asked to dial this one."""

    reached: bool
    """Whether it could connect"""
    host: str
    port: int
    """The source address of this peer's connection, as it sees it; port 0 if not reported"""


@dataclass(frozen=True)
class Reachability:
    reach: str
    text: str
    """The explanation that is shown to the user"""


def judge(sightings: Sequence[Sighting], *, port: int | None) -> Reachability:
    """Derive the reachability from other peers' answers; `port`: the one that this peer listens on. Only the answers
    from farthest away count, because a machine in the same home can connect where others cannot."""
    if port is None:
        return Reachability(OUTBOUND, "it listens on no port: outgoing connections only, which is fine for training")
    if not sightings:
        return Reachability(UNKNOWN, "unknown until another peer connects")
    farthest = max(host_scope(seen.host) for seen in sightings)
    sightings = [seen for seen in sightings if host_scope(seen.host) == farthest]
    for seen in sightings:
        if seen.reached:
            return Reachability(PUBLIC, f"others reach it at {seen.host} port {port}")
    ports = {seen.port for seen in sightings}
    kept = ports == {port} or (len(sightings) > 1 and len(ports) == 1 and 0 not in ports)
    if kept:
        return Reachability(
            PUNCHED,
            f"behind a router at {sightings[0].host} that keeps ports: others can connect after an "
            "introduction (hole punching)",
        )
    return Reachability(
        OUTBOUND,
        f"no peer can connect to {sightings[0].host} port {port}, and its router or system changes ports: "
        "outgoing connections only. This is fine for training",
    )


def can_dial(mine: str, theirs: str) -> bool:
    """Whether a peer with reachability `mine` can dial one with reachability `theirs`."""
    if theirs == OUTBOUND:
        return False
    return not (mine == OUTBOUND and theirs == PUNCHED)


def serve(endpoint: Endpoint) -> None:
    """Answer others that ask whether they can be dialed: one request at a time for each peer, so that none can scan
    the machines behind its own address through this one."""
    probing: set[str] = set()

    async def probe(link: Link, header: dict[str, object], body: bytes) -> Answer:
        port = header.get("port")
        seen = host_and_port(link.observed_maddr)
        if not isinstance(port, int) or not 1024 <= port <= 65535 or seen is None:
            raise PeerRefused("need a port from 1024 to 65535 and a direct connection")
        if link.peer_id in probing:
            raise PeerRefused("one probe at a time")
        probing.add(link.peer_id)
        try:
            return {"reached": await dial(seen[0], port), "from": seen[0], "port": seen[1]}, b""
        finally:
            probing.discard(link.peer_id)

    endpoint.register_handler("probe", probe, rate=PROBES)


async def dial(host: str, port: int) -> bool:
    """Whether libp2p answers at host:port in time."""
    writer = None
    try:
        reader, writer = await asyncio.wait_for(asyncio.open_connection(host, port), CONNECT_S)
        return GREETING in await asyncio.wait_for(reader.read(64), PROBE_S)
    except OSError:
        return False
    finally:
        if writer is not None:
            writer.close()


async def ask(endpoint: Endpoint, peers: list[str], *, port: int | None) -> Reachability:
    """This peer's reachability, as up to `MAX_ASKED` others see it; those outside its own network are asked first."""
    asked = sorted(peers, key=lambda peer_id: -peer_scope(endpoint, peer_id))[:MAX_ASKED]
    answers = [] if port is None else await asyncio.gather(*(_sighting(endpoint, p, port) for p in asked))
    return judge([seen for seen in answers if seen is not None], port=port)


def peer_scope(endpoint: Endpoint, peer_id: str) -> int:
    """How far away a linked peer is, by the address of its connection: 3 the internet, 2 the local network."""
    place = host_and_port(endpoint.observed_maddr(peer_id) or "")
    return host_scope(place[0]) if place is not None else 0


async def _sighting(endpoint: Endpoint, peer_id: str, port: int) -> Sighting | None:
    with contextlib.suppress(NetworkError):
        answer, _ = await endpoint.call(peer_id, "probe", {"port": port}, deadline_s=PROBE_S + 2)
        seen = answer.get("port")
        return Sighting(answer.get("reached") is True, _address(answer.get("from")), seen if type(seen) is int else 0)
    return None


def _address(seen: object) -> str:
    """Untrusted text is shown only if it is an IP address."""
    try:
        return str(ipaddress.ip_address(str(seen)[:60]))
    except ValueError:
        return "its address"
