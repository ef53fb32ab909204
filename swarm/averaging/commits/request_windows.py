"""Limits the bytes that this peer has requested from each other peer, over all fragments.

A request goes to the first peer that has room, so each serves in proportion to its rate. Little waits in its queue, so
a missed deadline means that the transfer has stopped, whatever the size of the model.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from swarm.averaging.state.global_state import in_chunks

CHUNKS_IN_FLIGHT = 4
"""The size of a window, in chunks of a state"""
MAX_REQUESTS = 32
"""The most requests in one window, however small they are. That is half of what a link allows"""


@dataclass(eq=False)
class _WindowRequest:
    peers: Sequence[str]
    size: int
    is_served: asyncio.Event
    peer_id: str | None = None


class RequestWindows:
    def __init__(self) -> None:
        self._open: dict[str, list[_WindowRequest]] = {}
        self._urgent: list[_WindowRequest] = []
        self._waiting: list[_WindowRequest] = []

    @property
    def is_waiting(self) -> bool:
        """Whether any request is unanswered."""
        return bool(self._open)

    @contextlib.asynccontextmanager
    async def reserve(self, peers: Sequence[str], size: int, *, is_urgent: bool = False) -> AsyncIterator[str]:
        """Wait until one of `peers` has room for a request of `size` bytes, and yield that peer."""
        request = _WindowRequest(peers, size, asyncio.Event())
        queue = self._urgent if is_urgent else self._waiting
        free = next(filter(self._has_room, peers), None)
        if free is None:
            queue.append(request)
        else:
            self._serve(request, free)
        try:
            await request.is_served.wait()
            assert request.peer_id is not None
            yield request.peer_id
        finally:
            if request.peer_id is None:
                queue.remove(request)
            else:
                self._release(request, request.peer_id)

    def _has_room(self, peer_id: str) -> bool:
        requests = self._open.get(peer_id, ())
        return len(requests) < MAX_REQUESTS and in_chunks(sum(one.size for one in requests)) < CHUNKS_IN_FLIGHT

    def _serve(self, request: _WindowRequest, peer_id: str) -> None:
        self._open.setdefault(peer_id, []).append(request)
        request.peer_id = peer_id
        request.is_served.set()

    def _release(self, request: _WindowRequest, peer_id: str) -> None:
        self._open[peer_id].remove(request)
        for queue in (self._urgent, self._waiting):
            while self._has_room(peer_id) and (first := next((one for one in queue if peer_id in one.peers), None)):
                queue.remove(first)
                self._serve(first, peer_id)
        if not self._open[peer_id]:
            del self._open[peer_id]
