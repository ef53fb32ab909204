"""Exchanges results (peer/result/result_file.py) with the other peers of a run."""

import asyncio
import logging
from typing import Any

from swarm.config import RunConfig
from swarm.errors import NetworkError
from swarm.network.network import Network
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Status
from swarm.peer.result.result_file import MAX_RESULT_BYTES, RunResult, parse_result

RESULT_CALLS = CallRate(10.0, burst=20)
RESULT_CALL_S = 10.0
MAX_PARTNERS = 32
"""Peers that one peer exchanges results with. In a large swarm the owner's result spreads from peer to peer"""

log = logging.getLogger(__name__)


class ResultExchange:
    """The results that this peer and its partners have told each other."""

    def __init__(self, run: RunConfig, network: Network) -> None:
        self._run = run
        self._network = network
        self.own: RunResult | None = None
        self.offers: dict[str, RunResult] = {}
        """The newest result of each partner. The dictionary is replaced, so any thread may read it"""
        self.told: dict[str, RunResult] = {}
        """The newest result of this peer that each partner has received"""

    def serve(self) -> None:
        endpoint = self._network.endpoint
        endpoint.register_handler("run_result", self._on_request, rate=RESULT_CALLS, max_body=MAX_RESULT_BYTES)

    def partners(self) -> dict[str, Status]:
        """The live peers that want the result, the owner first."""
        owner = self._run.access.owner if self._run.access is not None else None
        found = [
            (peer_id, status)
            for peer_id, status in self._network.directory.alive().items()
            if status.role == "trainer" and (not status.is_dormant or status.duty == "surplus")
        ]
        return dict(sorted(found, key=lambda one: (one[0] != owner, not one[1].leaving))[:MAX_PARTNERS])

    async def exchange(self) -> None:
        """Exchange statuses with all partners, and results with those that are not up to date."""
        await asyncio.gather(*map(self._exchange, self.partners()))

    async def _exchange(self, peer_id: str) -> None:
        directory = self._network.directory
        own = self.own
        await directory.exchange_status(peer_id)
        if self.told.get(peer_id) is own and peer_id in self.offers:
            return
        try:
            _, body = await self._network.endpoint.call(
                peer_id, "run_result", {}, _encode(own), deadline_s=RESULT_CALL_S, max_answer=MAX_RESULT_BYTES
            )
            self._note(peer_id, body, told=own)
        except NetworkError as error:
            log.debug("no exchange of results with %s: %s", peer_id[-6:], error)

    async def _on_request(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        own = self.own
        self._note(link.peer_id, body, told=None)  # the answer may be lost, so this peer sends its result itself
        return {}, _encode(own)

    def _note(self, peer_id: str, body: bytes, *, told: RunResult | None) -> None:
        """Record the result that a peer offers. Raises BadMessage."""
        keep = self.partners().keys() | {peer_id}
        if told is not None:
            kept = {key: one for key, one in self.told.items() if key in keep}
            self.told = kept | {peer_id: told}
        if body:
            offers = {key: one for key, one in self.offers.items() if key in keep or one.signature}
            offers[peer_id] = parse_result(body, self._run)
            newest = list(offers.items())[-2 * MAX_PARTNERS :]
            self.offers = dict(newest)


def _encode(result: RunResult | None) -> bytes:
    return b"" if result is None else result.model_dump_json().encode()
