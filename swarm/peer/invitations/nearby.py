"""Links to peers of the run that mDNS finds in the local network."""

import asyncio
import contextlib
from collections.abc import Sequence

from swarm.errors import NetworkError
from swarm.network.discovery.mdns import Mdns, peer_secret, run_secret
from swarm.network.network import Network
from swarm.network.transport.direct_streams import disconnect
from swarm.network.wire.maddr import peer_id_of

DIAL_FOR_S, DIAL_EVERY_S = 60.0, 1.0
"""How long and how often a peer is dialed after an announcement. A link from before a change of address looks alive for
some seconds"""
YIELD_S = 2.0
"""The peer with the higher id waits this long, because dials that cross cost five seconds"""
MAX_NEARBY = 64


class NearbyPeers:
    """Finds and dials the run's peers in the local network. It runs on the network's event loop, with which it stops.

    `maddrs`: of the peers that this one knows; addresses that are found are added in place. `run_id`: None if the run
    is not known yet."""

    def __init__(self, network: Network, listen: Sequence[str], maddrs: list[str], run_id: str | None) -> None:
        self._network = network
        self._maddrs = maddrs
        sought: dict[bytes, str | None] = {peer_secret(peer_id): peer_id for peer_id in map(peer_id_of, maddrs)}
        if run_id:
            sought[run_secret(run_id, network.membership.owner)] = None
        self._mdns = Mdns(self._on_found, sought=sought, listen=listen)
        self._dialing: dict[str, tuple[list[str], asyncio.Task[None]]] = {}

    def start(self) -> None:
        self._task = asyncio.create_task(self._mdns.run_forever())

    def announce(self, run_id: str, port: int) -> None:
        me = self._network.peer_id
        secret = run_secret(run_id, self._network.membership.owner)
        self._mdns.sought[secret] = None
        self._mdns.announced = me, port, (peer_secret(me), secret)

    def _on_found(self, peer_id: str, maddrs: list[str]) -> None:
        earlier, task = self._dialing.get(peer_id, ([], None))
        is_full = task is None and len(self._dialing) >= MAX_NEARBY
        if peer_id == self._network.peer_id or is_full or (task is not None and not task.done() and earlier == maddrs):
            return
        if task is not None:
            task.cancel()
        self._maddrs[:] = [*maddrs, *(maddr for maddr in self._maddrs if maddr not in (*earlier, *maddrs))]
        self._dialing[peer_id] = maddrs, asyncio.create_task(self._dial(peer_id, maddrs))

    async def _dial(self, peer_id: str, maddrs: list[str]) -> None:
        network = self._network
        endpoint = self._network.endpoint
        loop = asyncio.get_running_loop()
        await asyncio.sleep(YIELD_S if network.peer_id > peer_id else 0.0)
        until = loop.time() + DIAL_FOR_S
        may_disconnect = True
        while loop.time() < until:
            link = endpoint.direct_link(peer_id)
            if network.has_directory:
                network.directory.add_contact(peer_id, maddrs)
            if link is None or link.is_silent:
                if link is not None and may_disconnect:  # libp2p would open the new stream on the dead connection
                    may_disconnect = False
                    await disconnect(endpoint.p2p, peer_id)
                with contextlib.suppress(NetworkError):
                    await endpoint.dial_directly(peer_id, maddrs)
            await asyncio.sleep(DIAL_EVERY_S)
