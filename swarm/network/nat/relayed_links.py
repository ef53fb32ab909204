"""Links through an iroh relay, for peers that nothing else connects.

iroh only carries the bytes. As on a forwarded link, both ends run this program's TLS, greeting, admission and limits,
and keep trying to connect directly.
"""

import asyncio

from swarm.errors import PeerGone
from swarm.network.nat.forwarded_links import FORWARDING_FAILED, HEAD_START_S, go_direct
from swarm.network.nat.relay_choice import require_iroh
from swarm.network.transport.direct_streams import DIAL_S
from swarm.network.transport.endpoint import Dial, Endpoint
from swarm.network.transport.link import Link
from swarm.network.transport.peer_lookup import NOBODY, PeerLookup
from swarm.network.transport.tls import TlsIdentity
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.keys import Keypair
from swarm.network.wire.relay_address import is_relayed, through_relay
lazy from swarm.network.transport.iroh_tunnel import IrohTunnel, Stream

RELAY_DELAY_S = HEAD_START_S + 0.5
"""Direct dials and forwarders have this long before the relay is tried, too."""
ONLINE_S = 10.0


class RelayedLinks:
    """Contacts the relay only when a dial needs it, or at `go_online`. Use it only on the network's event loop."""

    def __init__(self, keypair: Keypair, identity: TlsIdentity, peers: PeerLookup = NOBODY) -> None:
        self.relay = ""
        self._keypair = keypair
        self._identity = identity
        self._peers = peers
        self._endpoints: dict[str, Endpoint] = {}
        self._tunnel: IrohTunnel | None = None
        self._starting = asyncio.Lock()
        self._background = BackgroundTasks()

    def accept_for(self, endpoint: Endpoint) -> None:
        """Accept this endpoint's links through the relay, too."""
        self._endpoints[endpoint.protocol] = endpoint
        if self._tunnel is not None:
            self._tunnel.serve(self._endpoints)

    async def use(self, relay: str) -> None:
        """Switch to this relay, or to none if it is empty. Raises ConfigError."""
        require_iroh(relay)
        async with self._starting:
            if relay != self.relay:
                self.relay, tunnel, self._tunnel = relay, self._tunnel, None
                if tunnel is not None:
                    await tunnel.stop()

    async def go_online(self) -> bool:
        """Stay connected to the relay from now on. Returns whether it answers."""
        try:
            await asyncio.wait_for((await self._started()).wait_until_online(), ONLINE_S)
        except TimeoutError, PeerGone:
            return False
        return True

    async def _started(self) -> IrohTunnel:
        async with self._starting:
            if self._tunnel is None:
                self._tunnel = await IrohTunnel.start(self._keypair, self.relay, self._accept)
                self._tunnel.serve(self._endpoints)
            return self._tunnel

    async def dial(self, endpoint: Endpoint, dial: Dial, peer_id: str, maddrs: list[str]) -> Link:
        """Try the relay if `dial` fails or takes long."""
        has_relay = self.relay and any(map(is_relayed, [*maddrs, *self._peers.forwarded_maddrs(peer_id)]))
        if not has_relay or endpoint.membership.is_removed(peer_id):
            return await dial(peer_id, maddrs)
        preferred = asyncio.ensure_future(dial(peer_id, maddrs))
        self._background.spawn(preferred)
        await asyncio.wait([preferred], timeout=RELAY_DELAY_S)
        if endpoint.is_linked(peer_id) or (preferred.done() and not isinstance(preferred.exception(), PeerGone)):
            return await preferred
        try:
            return await asyncio.wait_for(self._dial_relayed(endpoint, peer_id), DIAL_S)
        except (TimeoutError, PeerGone) as error:
            reason = error.summary if isinstance(error, PeerGone) else "no answer in time"
        try:
            return await preferred
        except PeerGone as error:
            raise PeerGone(error.what, why=f"{error.why}\n{FORWARDING_FAILED} the relay failed: {reason}") from None

    async def _dial_relayed(self, endpoint: Endpoint, peer_id: str) -> Link:
        stream = await (await self._started()).open_stream(peer_id, endpoint.protocol)
        secured = await self._identity.secure(*stream, peer_id, is_server=False)
        link = await endpoint.greet(peer_id, secured, secured, through_relay(peer_id))
        self._background.spawn(go_direct(endpoint, link))
        return link

    async def _accept(self, peer_id: str, protocol: str, stream: Stream) -> None:
        endpoint = self._endpoints[protocol]
        secured = await self._identity.secure(*stream, peer_id, is_server=True)
        if link := endpoint.accept(peer_id, secured, secured, through_relay(peer_id)):
            self._background.spawn(go_direct(endpoint, link))

    async def stop(self) -> None:
        await self._background.stop()
        await self.use("")
