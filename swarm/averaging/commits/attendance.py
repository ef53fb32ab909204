"""The rounds of one fragment that this peer has joined. Its member, its reducer and its applier all depend on them."""

import asyncio
from dataclasses import dataclass, field
from typing import Any

from swarm.averaging.commits.messages import RoundProposal
from swarm.host.blobs import Blob


@dataclass
class JoinedRound:
    """The round that this peer is in. Until it ends, this peer leaves it only for a better-ranked opener."""

    proposal: RoundProposal
    began: float
    until: float
    pushing: list[asyncio.Task[None]] = field(default_factory=list)
    sent: dict[tuple[str, int], tuple[dict[str, Any], Blob]] = field(default_factory=dict)
    """This maps a reducer and a part to the push that has left this peer."""
    reduced_parts: set[int] = field(default_factory=set)
    is_overdue: bool = False
    """Whether its opener has timed out, and that was recorded."""


class Attendance:
    """Records which rounds this peer is in. It is used on the network's event loop."""

    def __init__(self) -> None:
        self.current: JoinedRound | None = None
        """This peer has joined this round last. It stays until it is aborted, or until its version is committed."""
        self.expected: set[str] = set()
        """Reducers push the results of the proposals with these ids to this peer, even after it has left them."""

    def joined(self, proposal_id: str) -> JoinedRound | None:
        """Return the current round if it is that of this proposal."""
        if self.current is not None and self.current.proposal.id == proposal_id:
            return self.current
        return None

    def seconds_in(self, proposal_id: str) -> float | None:
        """Return how long this peer has been in that proposal, or None if it is not in it."""
        joined = self.joined(proposal_id)
        return None if joined is None else asyncio.get_running_loop().time() - joined.began
