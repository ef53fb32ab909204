"""Lets a peer wait for another one's work for as long as that advances (host/operations.py).

advances   {topic}  ->  {count}
"""

import contextlib
import time
from typing import Any

from swarm.errors import NetworkError
from swarm.host import operations
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate

CALLS = CallRate(2.0, burst=10)
CALL_S = 10.0
ASK_EVERY_S = 5.0


def serve_progress(endpoint: Endpoint) -> None:
    async def answer(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {"count": operations.count(str(header.get("topic", "")))}, b""

    endpoint.register_handler("advances", answer, rate=CALLS)


class RemoteStallTimer:
    """Notices when another peer's work stops advancing. Use it only for a peer that the run trusts, since any other
    could count for ever."""

    def __init__(self, endpoint: Endpoint, peer_id: str, topic: str = "", limit_s: float = operations.STALL_S) -> None:
        self._endpoint = endpoint
        self._peer_id = peer_id
        self._topic = topic
        self._timer = operations.StallTimer(limit_s)
        self._ask_at = time.monotonic() + ASK_EVERY_S

    async def has_stalled(self) -> bool:
        count = None
        if time.monotonic() >= self._ask_at:
            self._ask_at = time.monotonic() + ASK_EVERY_S
            with contextlib.suppress(NetworkError):
                request = {"topic": self._topic}
                answer, _ = await self._endpoint.call(self._peer_id, "advances", request, deadline_s=CALL_S)
                count = answer.get("count")
        return self._timer.has_stalled(count)
