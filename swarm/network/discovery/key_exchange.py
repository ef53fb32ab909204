"""Lets the admitted peers of an open run share its keys (access/address_keys.py), so that any of their lines works.

keys   {run_id, keys}  ->  {run_id, keys}
"""

import asyncio
import contextlib
from typing import Any

from swarm.errors import NetworkError, PeerRefused
from swarm.network.access.address_keys import KeyList, split_credential
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import RunId, Strict, parse

EXCHANGE_S = 5.0
EXCHANGES = CallRate(1.0, burst=20)


class _Keys(Strict):
    run_id: RunId
    keys: KeyList


class KeyExchange:
    """Shares the address keys of an open run between admitted peers. It runs on the network's event loop. Create it
    only after the links that the run does not admit are closed."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._keys = endpoint.membership.keys
        self._background = BackgroundTasks()
        endpoint.register_handler("keys", self._on_keys, rate=EXCHANGES)
        endpoint.subscribe(on_dialed=lambda peer_id: self._background.spawn(self._exchange(peer_id)))

    async def start(self) -> None:
        """Begin to exchange keys. Afterwards this peer has a key, if it needs one: that of the linked peers, or else a
        new one."""
        if not self._keys.known:
            await asyncio.gather(*map(self._exchange, self._endpoint.linked_peers()))
        self._keys.ensure_key()
        self._pass_on()

    async def _exchange(self, peer_id: str) -> None:
        with contextlib.suppress(NetworkError):  # a peer that is still starting asks by itself
            link = await self._endpoint.link_to(peer_id)
            if split_credential(link.ticket)[0] != set(self._keys.proofs(peer_id)):
                answer, _ = await link.call("keys", self._message(), deadline_s=EXCHANGE_S)
                self._take(answer)

    async def _on_keys(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._take(header)
        return self._message(), b""

    def _message(self) -> dict[str, Any]:
        return _Keys(run_id=self._keys.run_id, keys=self._keys.known).model_dump()

    def _take(self, message: dict[str, Any]) -> None:
        theirs = parse(_Keys, message)
        if theirs.run_id != self._keys.run_id:  # two contributors of this run can meet while one is in another
            raise PeerRefused("these are the keys of another run")
        if self._keys.add(theirs.keys):
            self._pass_on()

    def _pass_on(self) -> None:
        for peer_id in self._endpoint.linked_peers():
            self._background.spawn(self._exchange(peer_id))

    async def stop(self) -> None:
        await self._background.stop()
