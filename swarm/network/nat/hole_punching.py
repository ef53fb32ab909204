"""Hole punching: two peers behind routers connect after a third one, which both are linked to, has introduced them.

    asker  -- introduce(other) -->  third  -- knock(asker's address) -->  other: dials the asker from the port that it
           <-- other's address ---         <-- done -------------------          listens on, without success at first
    asker dials other, from the port that it listens on

Both routers have now seen an outgoing connection to the other side's address, and treat packets from there as its
replies: a simultaneous open (RFC 9293, 3.5; RFC 5128, 3.4). This works with routers that keep a connection's port
whatever its destination ("cone"). Both ends have dialed, but libp2p needs one that has listened. So the other peer
forwards its socket to the listening port of its own p2pd.

libp2p's own method uses relays (https://libp2p.io/docs/dcutr/), but p2pd reserves a relay only once it has four
candidates or after three minutes, and a relay cuts streams after 128 KiB (both measured). Here the third peer only
passes on two addresses; if that is not enough, it forwards the link (forwarder.py). Sending a SYN from one socket and
answering from another does not work, because Linux routers check sequence numbers (measured).
"""

import asyncio
import contextlib
import ipaddress
import socket
from typing import Any

from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.network.transport.dial_guard import MIN_PORT, reaches_as_far
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import BackgroundTasks, cancel_and_wait
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.maddr import host_and_port, host_of

INTRODUCE_S = 5.0
KNOCK_S = 8.0
"""How long the asker's connection may take to arrive"""
MAX_INTRODUCERS = 3
MAX_FORWARDED = 32
INTRODUCTIONS = CallRate(10.0, burst=100)
"""The rate is high, since a rendezvous peer introduces every peer to a newcomer"""
CHUNK_BYTES = 64 * 1024


class HolePuncher:
    """Opens direct connections through routers, and introduces other peers for that.

    `inside`: host and port at which p2pd listens, or None if this peer cannot be introduced; `willing`: introduce other
    peers to each other."""

    def __init__(self, endpoint: Endpoint, *, inside: tuple[str, int] | None, willing: bool) -> None:
        self._endpoint = endpoint
        self._inside = inside
        self._busy: set[str] = set()
        self._forwarding = BackgroundTasks()
        if willing:
            endpoint.register_handler("introduce", self._on_introduce, rate=INTRODUCTIONS)
        if inside is not None:
            endpoint.register_handler("knock", self._on_knock, rate=INTRODUCTIONS)

    async def request_introduction(self, peer_id: str) -> str | None:
        """The address at which `peer_id` can be dialed from now on; None if no peer could introduce us."""
        thirds = [one for one in self._endpoint.linked_peers() if one != peer_id and self._endpoint.direct_link(one)]
        for third in thirds[:MAX_INTRODUCERS]:
            with contextlib.suppress(NetworkError):
                answer, _ = await self._endpoint.call(third, "introduce", {"to": peer_id}, deadline_s=INTRODUCE_S)
                host, port = _place(answer)
                if reaches_as_far(host, seen=host_of(self._endpoint.observed_maddr(third))):
                    return f"/ip{ipaddress.ip_address(host).version}/{host}/tcp/{port}"
        return None

    async def _on_introduce(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        wanted = header.get("to")
        asker = host_and_port(link.observed_maddr)
        seen = self._endpoint.observed_maddr(wanted) if isinstance(wanted, str) else None
        place = host_and_port(seen) if seen is not None else None
        if asker is None or place is None or not isinstance(wanted, str):
            raise PeerRefused("this peer is not linked to it directly")
        if link.peer_id in self._busy:
            raise PeerRefused("one introduction at a time")
        self._busy.add(link.peer_id)
        try:
            await self._endpoint.call(wanted, "knock", {"host": asker[0], "port": asker[1]}, deadline_s=INTRODUCE_S - 1)
        finally:
            self._busy.discard(link.peer_id)
        return {"host": place[0], "port": place[1]}, b""

    async def _on_knock(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        """Dials the address once and sends nothing before libp2p's handshake, so that this peer cannot be used to
        attack other hosts."""
        host, port = _place(header)
        if not reaches_as_far(host, seen=host_of(link.observed_maddr)):
            raise PeerRefused("an address in this peer's own network, asked for from outside")
        if len(self._forwarding) >= MAX_FORWARDED:
            raise PeerRefused("too many introductions at once")
        assert self._inside is not None
        try:
            dialing = _socket_at(self._inside[1], host)
        except OSError as error:
            raise PeerRefused(f"cannot dial: {error.strerror or error}") from None
        self._forwarding.spawn(_forward(dialing, (host, port), self._inside))
        await asyncio.sleep(0)  # run the task up to its first wait, which sends the SYN
        return {}, b""

    async def stop(self) -> None:
        await self._forwarding.stop()


async def _forward(dialing: socket.socket, outside: tuple[str, int], inside: tuple[str, int]) -> None:
    """Dial `outside` until it dials too, then forward the connection to `inside`."""
    writers: list[asyncio.StreamWriter] = []
    try:
        with dialing:
            await asyncio.wait_for(asyncio.get_running_loop().sock_connect(dialing, outside), KNOCK_S)
            theirs, to_them = await asyncio.open_connection(sock=dialing)
            writers.append(to_them)
            ours, to_us = await asyncio.open_connection(*inside)
            writers.append(to_us)
            pumps = [asyncio.ensure_future(_pump(theirs, to_us)), asyncio.ensure_future(_pump(ours, to_them))]
            try:
                await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_and_wait(pumps)
    except OSError:
        pass  # the asker notices, because its own dial fails
    finally:
        for writer in writers:
            writer.transport.abort()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(CHUNK_BYTES):
        writer.write(data)
        await writer.drain()


def _socket_at(port: int, host: str) -> socket.socket:
    """A socket at the port that p2pd listens on; p2pd dials from there too. Raises OSError."""
    made = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if hasattr(socket, "SO_REUSEPORT"):
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        made.setblocking(False)
        made.bind(("", port))
    except OSError:
        made.close()
        raise
    return made


def _place(header: dict[str, Any]) -> tuple[str, int]:
    """(IP address, port) from an untrusted header. Raises BadMessage."""
    host = header.get("host")
    port = header.get("port")
    try:
        ip = ipaddress.ip_address(str(host)[:60])
    except ValueError:
        raise BadMessage("not an IP address") from None
    if type(port) is not int or not MIN_PORT <= port <= 65535 or ip.is_multicast or ip.is_unspecified:
        raise BadMessage("an address that must not be dialled")
    return str(ip), port
