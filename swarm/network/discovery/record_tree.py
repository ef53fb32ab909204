"""Records of all peers of a run in the DHT, on a tree of keys, so that no record grows with the swarm.

    KEY           up to 64 peers: everybody's entry
    KEY/01...     more peers: the entries of those whose hash begins with these bits

Each peer has a hash: the first bits of the SHA-256 of its id. Peers whose hashes begin alike are neighbors. If more
than `MAX_NEIGHBORS` share a prefix, the next bit divides them. A peer that knows its neighbors therefore knows where
its own entry belongs; a swarm that doubles adds one bit, and a peer that joins or leaves moves only a few others. This
is extendible hashing (Fagin et al., TODS 4(3), 1979), divided by the peers that are found, because nobody can count all
of them.

A peer writes its entry under the prefix of its neighborhood. It reads there, and one bit above and below, so it finds
its neighbors even while only some of them have moved to another depth. Now and then it reads at one more depth, in
case groups have lost sight of each other; each key far above the leaves is read by one neighborhood only. A newcomer
starts at the depth that its linked peers report, and searches the other prefixes of its hash if it finds nobody there.
So the readers and writers of a key do not grow with the swarm, and no record says how large it is (peer_count.py
estimates that). Peers learn of other neighborhoods by gossip (peer_directory.py).

Anybody can generate keys until one falls into a chosen neighborhood. What a neighborhood decides must tolerate that
its peers chose it.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import lru_cache
from typing import Protocol

MAX_NEIGHBORS = 64
"""Peers of one neighborhood"""
MIN_NEIGHBORS = 16
"""A neighborhood with fewer joins the one beside it again. 65 peers divide into two groups of 32, give or take 4, so
they do not divide and join over and over"""
MAX_DEPTH = 16
"""The most bits in a key, which are enough for 4 million peers"""
OTHER_DEPTH_EVERY = 4
"""In a swarm that fills less than half of the root, one look in this many reads one more depth; in others all do"""


@lru_cache(maxsize=16384)
def hash_bits(peer_id: str) -> str:
    """The bits of a peer's place in the tree, as `MAX_DEPTH` characters '0' and '1'. They are the same at every
    peer."""
    bits = int.from_bytes(hashlib.sha256(f"swarm place/{peer_id}".encode()).digest()[:4], "big")
    return f"{bits:032b}"[:MAX_DEPTH]


def key_of_prefix(key: str, prefix: str) -> str:
    return f"{key}/{prefix}" if prefix else key


def settled_depth(my_bits: str, found: Mapping[int, Iterable[str]], *, depth: int) -> int:
    """How many bits name this peer's neighborhood, by the other peers that it finds under prefixes of its own hash.

    `found`: depth -> peers whose entries are under the first `depth` bits of `my_bits`; `depth`: where this peer's own
    entry has been so far. One more bit if there are more than `MAX_NEIGHBORS`, one less if there would still be
    few. A peer at a greater depth stands for as many peers as its neighborhood is a part of, because it would not have
    divided without them.
    """
    depth_of = {peer_id: level for level in sorted(found) for peer_id in found[level]}

    def estimate(level: int) -> int:
        """How many peers share the first `level` bits, this one included."""
        return 1 + sum(
            1 << theirs - level if theirs >= level else int(hash_bits(peer_id).startswith(my_bits[:level]))
            for peer_id, theirs in depth_of.items()
        )

    while depth < MAX_DEPTH and estimate(depth) > MAX_NEIGHBORS:
        depth += 1
    while depth > 0 and estimate(depth - 1) < 2 * MIN_NEIGHBORS:
        depth -= 1
    return depth


class Publish(Protocol):
    def __call__(self, key: str, payload: str, *, ttl_s: float) -> Awaitable[bool]: ...


class RecordTree:
    """One peer's view of the tree below one key.

    `entries(key)`: peer id -> payload, signed by that peer; see `Dht`. `depth_hint()`: where other peers say that the
    records are."""

    def __init__(
        self,
        key: str,
        *,
        me: str,
        entries: Callable[[str], Awaitable[dict[str, str]]],
        publish: Publish,
        depth_hint: Callable[[], int] = lambda: 0,
    ) -> None:
        self._key = key
        self._me = me
        self._entries = entries
        self._publish = publish
        self._depth_hint = depth_hint
        self.depth = depth_hint()
        """The bits in this peer's key, or 0 if the swarm is small, as far as it knows"""
        self.estimated_peers = 1
        """The number of peers on the whole tree, extrapolated from the neighbors at the last look"""
        self._num_looks = self._num_other_depths = 0
        self._is_small = True
        self._has_published = False

    def key_at(self, depth: int) -> str:
        return key_of_prefix(self._key, hash_bits(self._me)[:depth])

    def is_first_below(self, depth: int) -> bool:
        """Whether this peer's neighborhood is the first of those under its key at `depth`. That neighborhood does
        the jobs that would overload one key if all peers did them."""
        return "1" not in hash_bits(self._me)[depth : self.depth]

    async def read_neighbors(self) -> dict[str, str]:
        """The entries of this peer and its neighbors: peer id -> payload. Also moves this peer to the right depth for
        its next `publish`."""
        found = await self._read(self._depths_to_read())
        if (self.depth or not self._num_looks) and not self._has_others(found):
            found |= await self._search()
        self._num_looks += 1
        others = {depth: set(peers) - {self._me} for depth, peers in found.items()}
        if not self._has_published:  # so far its depth was only a hint
            self.depth = min(self.depth, max((depth for depth in others if others[depth]), default=0))
        if any(found.values()):  # otherwise even its own entry is missing: the DHT has failed, and says nothing
            self.depth = settled_depth(hash_bits(self._me), others, depth=self.depth)
        depth_of = {peer_id: depth for depth in sorted(others, reverse=True) for peer_id in others[depth]}
        self.estimated_peers = 1 + sum(1 << depth for depth in depth_of.values())
        self._is_small = self.depth == 0 and len(depth_of) < MAX_NEIGHBORS // 2
        return {peer_id: payload for depth in sorted(found) for peer_id, payload in found[depth].items()}

    def _depths_to_read(self) -> set[int]:
        depths = {self.depth - 1, self.depth, self.depth + 1} if self.depth else {0, self._depth_hint()}
        if self._num_looks and (not self._is_small or self._num_looks % OTHER_DEPTH_EVERY == 0):
            other = 1 + self._num_other_depths % MAX_DEPTH
            self._num_other_depths += 1
            if self.is_first_below(other):
                depths.add(other)
        return depths

    async def _search(self) -> dict[int, dict[str, str]]:
        """Look for neighbors at all greater depths, then upwards one key at a time: upper keys are shared by more
        peers."""
        found = await self._read(range(self.depth + 2 if self.depth else 1, MAX_DEPTH + 1))
        for depth in reversed(range(self.depth - 1)):
            if not self._has_others(found):
                found |= await self._read([depth])
        return found

    def _has_others(self, found: Mapping[int, Iterable[str]]) -> bool:
        return any(peer_id != self._me for peers in found.values() for peer_id in peers)

    async def publish(self, payload: str, *, ttl_s: float) -> bool:
        """Leave this peer's entry with those of its neighbors. False if no peer stored it. Raises ValueError if
        it is too long."""
        self._has_published = True
        return await self._publish(self.key_at(self.depth), payload, ttl_s=ttl_s)

    async def _read(self, depths: Iterable[int]) -> dict[int, dict[str, str]]:
        inside = [depth for depth in depths if depth <= MAX_DEPTH]
        found = await asyncio.gather(*(self._entries(self.key_at(depth)) for depth in inside))
        return dict(zip(inside, found, strict=True))
