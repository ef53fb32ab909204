"""Limits the bytes of request bodies in memory, so that no peer can exhaust it with requests that it never finishes.

Bodies count while they arrive and until their requests are answered. If the total exceeds the limit, the links of the
peer with the most bytes are closed, unknown peers first: a contribution that is under way must not lose its link
because another peer leaves its requests unfinished.
"""

from collections import Counter
from typing import Protocol

from swarm.errors import BadMessage
from swarm.network.transport.peer_lookup import NOBODY, PeerLookup

MAX_BYTES = 1024**3
"""The limit for all bodies together, if there is enough memory"""
MEMORY_SHARE = 1 / 8
PEER_SHARE = 0.25
"""One peer's unfinished bodies may take this share of it, or be a single longer one. This program sends one body after
another, so usually only one is unfinished"""


def body_limit(memory_bytes: float) -> int:
    """The limit for all bodies of a peer that may use this much main memory."""
    return int(min(MAX_BYTES, memory_bytes * MEMORY_SHARE))


class BodySender(Protocol):
    """The link on which a body arrives."""

    peer_id: str

    def close(self, reason: str) -> None: ...


class BodyBudget:
    """Counts the body bytes of all links of this peer.

    `limit` is for all bodies together. Those of the run's `peers` are dropped last."""

    def __init__(self, *, limit: int = MAX_BYTES, peers: PeerLookup = NOBODY) -> None:
        self.used = 0
        self._limit = limit
        self._peers = peers
        self._held: Counter[BodySender] = Counter()
        self._unfinished: Counter[str] = Counter()
        """The bytes of each peer's unfinished bodies, on all its links"""

    def add(self, link: BodySender, size: int, *, body_bytes: int) -> None:
        """Count `size` more bytes of a body that will have `body_bytes`. Raises BadMessage if the sender exceeds its
        limit."""
        unfinished = self._unfinished[link.peer_id] + size
        limit = max(int(self._limit * PEER_SHARE), body_bytes)
        if unfinished > limit:
            raise BadMessage("too many bytes of unfinished requests", why=f"the limit is {limit}")
        if self.used + size > self._limit:
            self._make_room(link)
        self.used += size
        self._held[link] += size
        self._unfinished[link.peer_id] = unfinished

    def finish(self, link: BodySender, size: int) -> None:
        """Stop counting a complete or abandoned body of `size` bytes as unfinished. `free` releases its memory."""
        self._unfinished[link.peer_id] -= size
        if not self._unfinished[link.peer_id]:
            del self._unfinished[link.peer_id]

    def free(self, link: BodySender, size: int) -> None:
        """Record that a finished body is no longer in memory."""
        self.used -= size
        self._held[link] -= size
        if not self._held[link]:
            del self._held[link]

    def _make_room(self, sender: BodySender) -> None:
        held: Counter[str] = Counter()
        for link, size in self._held.items():
            held[link.peer_id] += size
        greediest = max(held, key=lambda one: (not self._peers.takes_part(one), held[one]), default=sender.peer_id)
        if greediest == sender.peer_id:
            raise BadMessage("too many bytes of requests from all peers at once")
        for link in [link for link in self._held if link.peer_id == greediest]:
            link.close("too many bytes of requests from all peers at once, and most of them here")
