"""Connections to rendezvous peers that belong to no run.

Such a peer tells others whether they can be dialed, introduces them for hole punching, and forwards links. It is
outside every run: peers speak to it on an endpoint of its own, which sends no ticket or proof and has none of a run's
methods, and it takes no part in the DHT. So it learns peer ids, addresses and amounts of traffic, and nothing about a
run, unless it offers a mailbox (mailbox/server.py).

A peer connects only to rendezvous peers that its user has named, with `--rendezvous` or in a join command.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

from swarm.errors import NetworkError, NobodyAnswers
from swarm.home.address_key import without_key
from swarm.network.transport.direct_streams import WRONG_PROTOCOL
from swarm.network.transport.endpoint import BACKOFF, Endpoint
from swarm.network.transport.greeting import MUST_UPDATE, must_update
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.maddr import peer_id_of, through

RENDEZVOUS_PROTOCOL = "/swarm/rendezvous/1"
MAX_RENDEZVOUS_PEERS = 3
PING_S, REDIAL_S = 10.0, 2.0
"""Intervals between pings and between dials. Pings keep a router's mapping alive, and detect a dead connection"""
PINGS = CallRate(1.0, burst=10)
_IN_A_RUN = "it is a peer of a run, so give its address to --initial-peers instead"


def serve_pings(endpoint: Endpoint) -> None:
    async def on_ping(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, b""

    endpoint.register_handler("ping", on_ping, rate=PINGS)


class RendezvousLinks:
    """Links to rendezvous peers, on the network's event loop. `linked` and `own_maddrs` are thread-safe.

    `endpoint`: speaks `RENDEZVOUS_PROTOCOL`. `maddrs`: full addresses. Raises ConfigError for a bad one."""

    def __init__(self, endpoint: Endpoint, maddrs: Iterable[str]) -> None:
        self.endpoint = endpoint
        self._maddrs: dict[str, list[str]] = {}
        for maddr in dict.fromkeys(map(without_key, maddrs)):
            if peer_id_of(maddr) in self._maddrs or len(self._maddrs) < MAX_RENDEZVOUS_PEERS:
                self._maddrs.setdefault(peer_id_of(maddr), []).append(maddr)
        self._problems: dict[str, str] = {}
        self._background = BackgroundTasks()

    def __contains__(self, peer_id: object) -> bool:
        return peer_id in self._maddrs

    @property
    def maddrs(self) -> list[str]:
        return [maddr for maddrs in self._maddrs.values() for maddr in maddrs]

    def linked(self) -> list[str]:
        return [peer_id for peer_id in self._maddrs if self.endpoint.is_linked(peer_id)]

    def own_maddrs(self, *, located: bool) -> list[str]:
        """This peer's addresses through its rendezvous peers. `located`: with their hosts and ports, for a join
        command. A status has none, so that only peers whose users named the same rendezvous peer contact it."""
        return [through(forwarder, self.endpoint.peer_id) for forwarder in (self.maddrs if located else self._maddrs)]

    async def link_to(self, peer_id: str) -> Link:
        return await self.endpoint.link_to(peer_id, maddrs=self._maddrs[peer_id])

    def stay_linked(self) -> None:
        """Stay connected to all of them from now on, so that other peers can reach this one."""
        for peer_id in self._maddrs:
            self._background.spawn(self._stay_linked(peer_id))

    async def wait_until_linked(self, timeout_s: float) -> None:
        """Wait for the first link, if a rendezvous peer was named. Raises NobodyAnswers with the reason for each."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self._maddrs and not self.linked():
            reasons = {one: self._problems.get(peer_id_of(one), "no answer") for one in self.maddrs}
            if all(MUST_UPDATE in reason for reason in reasons.values()):
                raise must_update(reasons.values())
            if loop.time() > deadline or set(reasons.values()) == {_IN_A_RUN}:
                raise NobodyAnswers(
                    "cannot connect to the rendezvous peer",
                    why="\n        ".join(f"{maddr}: {reason}" for maddr, reason in reasons.items()),
                    do="check the address, and that `swarm peer --role rendezvous` runs there with its port open",
                )
            await asyncio.sleep(0.05)

    async def _stay_linked(self, peer_id: str) -> None:
        while True:
            try:
                await self._ping_until_closed(await self.link_to(peer_id))
            except NetworkError as error:
                if BACKOFF not in error.why:  # it would hide the reason of the failure before it
                    reason = (error.why or error.what).strip().splitlines()[-1].strip(" *")[:300]
                    self._problems[peer_id] = _IN_A_RUN if WRONG_PROTOCOL in error.why else reason
            await asyncio.sleep(REDIAL_S)

    async def _ping_until_closed(self, link: Link) -> None:
        try:
            while not link.closed.is_set():
                try:
                    await asyncio.wait_for(link.closed.wait(), PING_S)
                except TimeoutError:
                    await link.call("ping", deadline_s=2 * PING_S)
        finally:
            link.close("the rendezvous peer does not answer")

    async def stop(self) -> None:
        await self._background.stop()
        await self.endpoint.stop()
