"""Links through a forwarder (forwarder.py), for peers that cannot connect directly or by hole punching.

A direct connection always gets the first try. While a link is forwarded, both ends keep trying to connect directly, at
growing intervals. If that succeeds, new calls use the direct link, and the forwarder closes the idle one.
"""

import asyncio
import contextlib
import itertools
from collections import Counter
from typing import Any

from swarm.errors import NetworkError, PeerGone, PeerRefused
from swarm.network.nat.forwarder import (
    ATTACH_S,
    FORWARD_PROTOCOL,
    FORWARD_REQUESTS,
    OFFER_S,
    ForwardOffer,
    ForwardRequest,
)
from swarm.network.nat.rendezvous import RendezvousLinks
from swarm.network.transport.direct_streams import open_stream
from swarm.network.transport.endpoint import Dial, Endpoint
from swarm.network.transport.greeting import other_protocol_in
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.transport.peer_lookup import PeerLookup
from swarm.network.transport.tls import TlsIdentity, TlsStream
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.maddr import through
from swarm.network.wire.records import parse

HEAD_START_S = 1.5
"""A direct dial has this long before a forwarder that the peer has named is asked, too. Routers drop unwanted packets
silently, so waiting for the failure would take 10 s"""
FORWARDED_DIAL_S = 20.0
MAX_FORWARDERS_TRIED = 3
MAX_ACCEPTED_OF_FORWARDER = 64
GO_DIRECT_S = (2.0, 10.0, 30.0, 120.0, 600.0)
"""Pauses between attempts to replace a forwarded link; the last one repeats. The peer with the higher id waits 50 %
longer, so that the two dials do not cross"""
FORWARDING_FAILED = "forwarding through"
"""The prefix of the lines in an error that are about forwarders"""


class ForwardedLinks:
    """Dials and accepts links through forwarders. Use it only on the network's event loop."""

    def __init__(
        self, endpoint: Endpoint, rendezvous: RendezvousLinks, identity: TlsIdentity, peers: PeerLookup
    ) -> None:
        self._endpoint = endpoint
        self._rendezvous = rendezvous
        self._identity = identity
        self._peers = peers
        self._accepted = Counter[str]()
        """The number of incoming links through each forwarder"""
        self._background = BackgroundTasks()
        for one in (endpoint, rendezvous.endpoint):
            one.register_handler("offer", self._on_offer, rate=FORWARD_REQUESTS)

    async def dial(self, dial_directly: Dial, peer_id: str, maddrs: list[str]) -> Link:
        """Try forwarders if `dial_directly` fails or takes long."""
        named = self._peers.find_forwarders(peer_id, maddrs)
        direct = asyncio.ensure_future(dial_directly(peer_id, maddrs))
        self._background.spawn(direct)
        await asyncio.wait([direct], timeout=HEAD_START_S if named else None)
        if named is None or (direct.done() and not isinstance(direct.exception(), PeerGone)):
            return direct.result()
        if link := self._endpoint.direct_link(peer_id):  # the other side has dialed meanwhile
            return link
        problems = []
        linked = [*self._rendezvous.linked(), *self._endpoint.linked_forwarders()]
        for forwarder in [one for one in dict.fromkeys([*named, *linked]) if one != peer_id][:MAX_FORWARDERS_TRIED]:
            try:
                return await asyncio.wait_for(self._dial_through(forwarder, peer_id), FORWARDED_DIAL_S)
            except (TimeoutError, PeerGone) as error:
                reason = error.summary if isinstance(error, PeerGone) else "no answer in time"
                problems.append(f"{FORWARDING_FAILED} {forwarder[-6:]} failed: {' '.join(reason.split())}")
        try:
            return await direct
        except PeerGone as error:
            raise PeerGone(error.what, why="\n".join([error.why, *problems[: len(named)]]).strip()) from None

    async def _dial_through(self, forwarder: str, peer_id: str) -> Link:
        """Open a link through a forwarder. Raises PeerGone, or PeerRefused if the peer at the other end refuses this
        one."""
        try:
            is_rendezvous = forwarder in self._rendezvous
            via = await (self._rendezvous if is_rendezvous else self._endpoint).link_to(forwarder)
            request = ForwardRequest(peer_id=peer_id).model_dump()
            answer, _ = await via.call("forward", request, deadline_s=2 * OFFER_S)
            stream = await self._attach(forwarder, parse(ForwardOffer, answer).token, peer_id, is_server=False)
        except NetworkError as error:
            if (number := other_protocol_in(error.what)) is not None:
                raise PeerGone(self._endpoint.mismatches.note(peer_id, number)) from None
            raise PeerGone(error.what, why=error.why) from None
        link = await self._endpoint.greet(peer_id, stream, stream, through(forwarder, peer_id))
        self._background.spawn(go_direct(self._endpoint, link))
        return link

    async def _on_offer(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        offer = parse(ForwardOffer, header)
        forwarder = link.peer_id
        if link.is_forwarded:
            raise PeerRefused("a forwarder needs a direct connection")
        if self._accepted[forwarder] >= MAX_ACCEPTED_OF_FORWARDER:
            raise PeerRefused("too many links through this forwarder")
        self._accepted[forwarder] += 1
        self._background.spawn(self._accept(forwarder, offer))
        return {}, b""

    async def _accept(self, forwarder: str, offer: ForwardOffer) -> None:
        try:
            attaching = self._attach(forwarder, offer.token, offer.peer_id, is_server=True)
            stream = await asyncio.wait_for(attaching, ATTACH_S)
            if link := self._endpoint.accept(offer.peer_id, stream, stream, through(forwarder, offer.peer_id)):
                await go_direct(self._endpoint, link)
        except TimeoutError:
            pass  # the asker has its own timeout
        finally:
            self._accepted -= Counter([forwarder])

    async def _attach(self, forwarder: str, token: str, peer_id: str, *, is_server: bool) -> TlsStream:
        reader, writer, _ = await open_stream(self._endpoint.p2p, forwarder, [], FORWARD_PROTOCOL)
        writer.write(bytes.fromhex(token))
        return await self._identity.secure(reader, writer, peer_id, is_server=is_server)

    async def stop(self) -> None:
        await self._background.stop()


async def go_direct(endpoint: Endpoint, link: Link) -> None:
    """Try to connect directly for as long as this forwarded link is open."""
    slowness = 1.5 if endpoint.peer_id > link.peer_id else 1.0
    for pause_s in itertools.chain(GO_DIRECT_S, itertools.repeat(GO_DIRECT_S[-1])):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(link.closed.wait(), slowness * pause_s)
            return
        if link.greeted and endpoint.direct_link(link.peer_id) is None:
            with contextlib.suppress(NetworkError):
                await endpoint.dial_directly(link.peer_id, [])
