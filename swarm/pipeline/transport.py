"""Connects the pipeline to the network, with its calls and its request handlers."""

from collections.abc import Callable
from typing import Any

from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.call_rates import CallRate
from swarm.pipeline.downstream import DownstreamClient
from swarm.pipeline.messages import MicrobatchNotice, Verdicts
from swarm.pipeline.microbatch_handler import MicrobatchHandler

MAX_BODY_BYTES = 2**28
MICROBATCHES = CallRate(500.0, burst=500)
"""Even the smallest microbatch takes milliseconds to compute. Refused ones are retried soon"""
NOTICES = CallRate(2 * MICROBATCHES.per_s, burst=2 * MICROBATCHES.burst)
"""One at the beginning of each microbatch, and others while it is computed"""


class LinkTransport:
    """The endpoint as the `PeerTransport` of the pipeline."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    async def call(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any],
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
        on_header: Callable[[dict[str, Any]], None] = lambda header: None,
    ) -> Answer:
        return await self._endpoint.call(
            peer_id,
            method,
            header,
            body,
            deadline_s=deadline_s,
            max_answer=max_answer,
            steady=True,
            on_header=on_header,
        )

    def waiting_bytes(self, peer_id: str) -> int:
        return self._endpoint.waiting_bytes(peer_id)

    def round_trip_s(self, peer_id: str) -> float:
        return self._endpoint.round_trip_s(peer_id)

    def last_heard(self, peer_id: str) -> float:
        return self._endpoint.last_heard(peer_id)

    async def notify(self, peer_id: str, method: str, header: dict[str, Any], *, deadline_s: float) -> None:
        await self._endpoint.notify(peer_id, method, header, deadline_s=deadline_s)


def register_working_handler(client: DownstreamClient, endpoint: Endpoint) -> None:
    """Receive the notices of peers that are working on a microbatch. An inference client needs no other handler."""

    async def on_working(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        client.on_working(link.peer_id, records.parse(MicrobatchNotice, header))
        return {}, b""

    endpoint.register_handler("working", on_working, rate=NOTICES)


def register_handlers(handler: MicrobatchHandler, endpoint: Endpoint) -> None:
    """Let other peers send microbatches to this one."""

    async def on_microbatch(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return await handler.on_microbatch(link, header, body)

    async def on_withdrawn(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        await handler.on_withdrawn(link.peer_id, records.parse(MicrobatchNotice, header))
        return {}, b""

    async def on_verdicts(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        message = records.parse(Verdicts, header)
        return {"missing": await handler.apply_verdicts(link.peer_id, message.verdicts, count=message.count)}, b""

    endpoint.register_handler("microbatch", on_microbatch, rate=MICROBATCHES, max_body=MAX_BODY_BYTES, steady=True)
    register_working_handler(handler.downstream, endpoint)
    endpoint.register_handler("withdrawn", on_withdrawn, rate=MICROBATCHES)
    endpoint.register_handler("verdicts", on_verdicts, rate=MICROBATCHES)
