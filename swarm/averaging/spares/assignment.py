"""Which peers keep spare copies of which fragments: a pure function that every peer computes for itself.

Each fragment should be on the disks of `SPARES` peers that do not hold it, so that it outlives all of its holders.
Rendezvous hashing (Thaler, Ravishankar 1998) of fragment and peer id chooses these peers, so a peer that joins or
leaves changes only its own copies. Where disks are too small for this, fragments with the fewest holders come first,
each gets one copy before any gets a second one, and copies move from full disks to others (by augmenting paths).
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from swarm.network.wire.records import MAX_SPARES

SPARES = 2
"""The number of copies of each fragment, besides those of its holders"""
MAX_MOVES = 64
"""Peers whose copies are moved, at most, to make room for one copy"""


@dataclass(frozen=True)
class SpareCandidate:
    """What matters of a peer when spare copies are assigned."""

    held: frozenset[int]
    """The fragments that it holds, so that it needs no spare copy of them"""
    room_bytes: int
    """Its disk space for spare copies, or 0 if it keeps none"""


def assign(peers: Mapping[str, SpareCandidate], sizes: Sequence[int]) -> dict[str, list[int]]:
    """Peer id -> sorted fragments of which it keeps a spare copy. `sizes`: bytes of each fragment's copy."""
    assignment = _Assignment(peers, sizes)
    holders = [sum(index in peer.held for peer in peers.values()) for index in range(len(sizes))]
    order = sorted(range(len(sizes)), key=lambda index: (holders[index], index))
    for _ in range(SPARES):
        for index in order:
            assignment.place(index, tried=set())
    return {peer_id: sorted(kept) for peer_id, kept in assignment.kept.items()}


def spare_order(peers: Sequence[str], *, fragment: int) -> list[str]:
    """Peers in the order in which they should keep a spare copy of a fragment; every peer computes the same order."""
    return sorted(peers, key=lambda peer_id: hashlib.sha256(f"spare/{fragment}/{peer_id}".encode()).digest())


class _Assignment:
    """The copies assigned so far, and the disk space that is left."""

    def __init__(self, peers: Mapping[str, SpareCandidate], sizes: Sequence[int]) -> None:
        self.kept: dict[str, set[int]] = {peer_id: set() for peer_id in peers}
        self._peers = peers
        self._sizes = sizes
        self._room = {peer_id: peer.room_bytes for peer_id, peer in peers.items()}
        self._ranked: dict[int, list[str]] = {}

    def place(self, index: int, *, tried: set[str]) -> bool:
        """Assign one more copy to a peer that is not in `tried`. False: no peer has room or can make room."""
        candidates = [p for p in self._candidates(index) if p not in tried and index not in self.kept[p]]
        for peer_id in candidates:
            if self._fits(peer_id, index):
                self._put(peer_id, index)
                return True
        if not any(room >= self._sizes[index] for room in self._room.values()):
            return False  # moving other copies would not make enough room
        for peer_id in candidates:
            if len(tried) >= MAX_MOVES:
                return False
            if peer_id not in tried and self._makes_room(peer_id, index, tried):
                return True
        return False

    def _makes_room(self, peer_id: str, index: int, tried: set[str]) -> bool:
        """Replace another copy of this peer by this one, if a different peer can keep the other copy."""
        tried.add(peer_id)
        for other in sorted(self.kept[peer_id]):
            self._remove(peer_id, other)
            if self._fits(peer_id, index) and self.place(other, tried=tried):
                self._put(peer_id, index)
                return True
            self._put(peer_id, other)
        return False

    def _candidates(self, index: int) -> list[str]:
        if index not in self._ranked:
            able = [
                peer_id
                for peer_id, peer in self._peers.items()
                if index not in peer.held and peer.room_bytes >= self._sizes[index]
            ]
            self._ranked[index] = spare_order(able, fragment=index)
        return self._ranked[index]

    def _fits(self, peer_id: str, index: int) -> bool:
        return self._room[peer_id] >= self._sizes[index] and len(self.kept[peer_id]) < MAX_SPARES

    def _put(self, peer_id: str, index: int) -> None:
        self.kept[peer_id].add(index)
        self._room[peer_id] -= self._sizes[index]

    def _remove(self, peer_id: str, index: int) -> None:
        self.kept[peer_id].remove(index)
        self._room[peer_id] += self._sizes[index]
