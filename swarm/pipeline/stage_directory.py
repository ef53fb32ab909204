"""What a stage knows of the other peers: who serves which fragments, and whom it may work with."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from swarm.network.access.reputation import Reputation
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.wire.records import Status
from swarm.pipeline.routing import StagePeer


class StageHolders(Protocol):
    def holders(self) -> Sequence[StagePeer]:
        """Return the other live peers that serve a stage."""


class StageDirectory:
    """Describes the live peers to a peer that only answers questions, and trains for nobody."""

    def __init__(self, directory: PeerDirectory) -> None:
        self._directory = directory

    def holders(self) -> Sequence[StagePeer]:
        """Return the other live peers that serve a stage."""
        return stage_peers(self._directory.alive())

    def is_alive(self, peer_id: str) -> bool:
        """Return whether that peer has been heard recently, with or without a stage."""
        return peer_id in self._directory.alive()

    def first_held(self, peer_id: str) -> int | None:
        """Return the first fragment of a peer that may send microbatches to train on, and otherwise None."""
        return None

    def is_caught(self, peer_id: str) -> bool:
        """Return whether that peer's work was wrong, so that this one does not work with it."""
        return False


class TrainerDirectory(StageDirectory):
    """Describes the live peers to a trainer. Unless it `may_hand_over`, it sends them no microbatches."""

    def __init__(self, directory: PeerDirectory, reputation: Reputation, *, may_hand_over: bool = True) -> None:
        super().__init__(directory)
        self._reputation = reputation
        self._may_hand_over = may_hand_over

    def holders(self) -> Sequence[StagePeer]:
        return super().holders() if self._may_hand_over else []

    def first_held(self, peer_id: str) -> int | None:
        """Return the first fragment that a live trainer holds, or None if that peer is not known to hold any.

        A peer that others name and this one cannot talk to counts as a trainer with the first fragment, because its
        microbatches come through other trainers."""
        status = self._directory.alive().get(peer_id)
        if status is None:
            return 0 if self._directory.is_out_of_reach(peer_id) else None
        return min(status.held(), default=None) if status.role == "trainer" else None

    def is_caught(self, peer_id: str) -> bool:
        return self._reputation.is_caught(peer_id)


def stage_peers(alive: Mapping[str, Status]) -> list[StagePeer]:
    """Return the peers that serve a stage, by their statuses."""
    peers = []
    for peer_id, status in alive.items():
        first, end = status.serving or (0, 0)
        if first < end:
            peers.append(StagePeer(peer_id, first, end, status.leaving, status.pieces))
    return peers
