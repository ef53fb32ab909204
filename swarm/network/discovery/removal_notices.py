"""Distributes the owner's removal notices (membership.py), and closes the links to removed peers.

A peer sends a newer notice to all others at once, and exchanges notices with every peer that it dials. So a peer that
was away learns of a removal when it comes back, also while the owner is away.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from swarm.errors import NetworkError
from swarm.network.access.membership import MAX_NOTICE_BYTES
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.transport.peer_lookup import PeerLookup
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.keys import Keypair

TELL_S = 10.0
TELL_REMOVED_S = 2.0
"""The timeout for notifying a removed peer before its link is closed"""
REMOVALS = CallRate(1.0, burst=50)


class RemovalNotices:
    """Spreads the owner's removals. It runs on the network's event loop, once the run and its owner are known."""

    def __init__(self, endpoint: Endpoint, peers: PeerLookup) -> None:
        self._endpoint = endpoint
        self._members = endpoint.membership
        self._peers = peers
        self._background = BackgroundTasks()
        endpoint.register_handler("notice", self._on_notice, rate=REMOVALS, max_body=MAX_NOTICE_BYTES)
        endpoint.subscribe(on_dialed=lambda peer_id: self._background.spawn(self._exchange(peer_id)))
        for peer_id in endpoint.linked_peers():
            self._background.spawn(self._exchange(peer_id))

    async def remove(self, keypair: Keypair, key: str, keep: Callable[[bytes], None] = lambda signed: None) -> int:
        """Remove a peer or an invitation, as `Membership.remove` does. Returns the number of peers that know it now."""
        others = self._endpoint.linked_peers()
        await asyncio.gather(*map(self._exchange, others), return_exceptions=True)  # so that this notice is the newest
        self._members.remove(keypair, key, keep)
        self.pass_on()
        told = await asyncio.gather(*map(self._exchange, others), return_exceptions=True)
        return sum(result is None for result in told)

    async def _exchange(self, peer_id: str) -> None:
        notice = self._members.notice
        _, theirs = await self._endpoint.call(
            peer_id,
            "notice",
            {"number": notice.number if notice is not None else 0},
            self._members.signed_notice,
            deadline_s=TELL_S,
            max_answer=MAX_NOTICE_BYTES,
        )
        self._take(theirs)

    async def _on_notice(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._take(body)
        notice = self._members.notice
        number = header.get("number")
        is_newer = notice is not None and isinstance(number, int) and notice.number > number
        return {}, self._members.signed_notice if is_newer else b""

    def _take(self, signed: bytes) -> None:
        if signed and self._members.take(signed):
            self.pass_on()

    def pass_on(self) -> None:
        """Send the newest notice to all linked peers, then close the links to removed peers."""
        assert self._members.notice is not None
        ending = self._endpoint.links_to_end()
        outside = {link.peer_id for link in ending}
        for peer_id in {*outside, *self._members.notice.removed}:
            self._peers.forget(peer_id)
        for peer_id in self._endpoint.linked_peers():
            if peer_id not in outside:
                self._background.spawn(self._exchange(peer_id))
        for link in ending:
            self._background.spawn(self._end(link))

    async def _end(self, link: Link) -> None:
        with contextlib.suppress(NetworkError):
            await link.call("notice", {}, self._members.signed_notice, deadline_s=TELL_REMOVED_S)
        link.close(self._members.admit_caller(link.peer_id, link.ticket))

    async def stop(self) -> None:
        await self._background.stop()
