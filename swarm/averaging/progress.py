"""How much the holders of a fragment have trained since its last commit, estimated from their statuses.

Statuses come every 1.5 s; in between a peer is assumed to keep its speed. The tokens in a commit are taken off at
once: waiting for the next status would delay each round by a heartbeat.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from swarm.averaging.commits.messages import Commit

MAX_EXTRAPOLATION_S = 3.0
STALE_S = 2.5
"""The longest expected delay of a status"""
FORGET_HOLDER_S = 600.0
"""A peer that has been silent for this long is forgotten"""
MOST_LEFT = 4
"""A peer's reports are doubted if it withheld more than this multiple of the tokens that it contributed; see
`HolderProgress`"""
MAX_UNUSED_ROUNDS = 16
"""An honest peer that is left out needs rounds: it discards its drift after 8 of them"""


@dataclass
class _HolderProgress:
    version: int
    digest: str
    pending: float
    tokens_per_s: float
    heard_at: float
    leaving: bool
    believed: float = math.inf
    """The upper limit on the pending tokens that are counted"""
    unused: int = 0
    """Its contributions in a row of which reducers have used nothing"""


class HolderProgress:
    """Estimates the uncommitted tokens of the other holders of one fragment. Times are seconds on the caller's clock.

    A peer that claims a billion tokens must not cause one round after the other. If it contributed little of what it
    claimed, and the rest alone would make a round due (`tokens_per_round`), only the amount that it contributed counts
    until the next commit. If reducers use nothing of what it gives for `MAX_UNUSED_ROUNDS`, it counts with one
    token."""

    def __init__(self, *, tokens_per_round: int) -> None:
        self._tokens_per_round = tokens_per_round
        self._entries: dict[str, _HolderProgress] = {}

    def on_status(
        self, peer_id: str, *, version: int, digest: str, pending: int, tokens_per_s: float, leaving: bool, now: float
    ) -> None:
        known = self._entries.get(peer_id)
        if known is not None and known.version > version and now - known.heard_at < STALE_S:
            return  # sent before a commit that it was part of; a later one would mean that it went back
        if known is None:
            self._entries = {key: old for key, old in self._entries.items() if now - old.heard_at < FORGET_HOLDER_S}
        believed, unused = (known.believed, known.unused) if known is not None else (math.inf, 0)
        self._entries[peer_id] = _HolderProgress(version, digest, pending, tokens_per_s, now, leaving, believed, unused)

    def deduct_contributions(self, commit: Commit, digest: str, *, now: float) -> None:
        """Move the members of the round to its version, and take what they gave off their pending tokens."""
        proposal = commit.proposal
        for peer_id in proposal.members:
            entry = self._entries.get(peer_id)
            if entry is not None and entry.version == proposal.version - 1:
                gave = commit.contributions.get(peer_id, 0)
                left = max(0.0, _estimate(entry, now) - gave)
                doubtful = gave and left > MOST_LEFT * gave and left >= self._tokens_per_round
                unused = 0 if peer_id in commit.used else entry.unused + bool(gave)
                believed = 1 if unused >= MAX_UNUSED_ROUNDS else gave if doubtful else math.inf
                self._entries[peer_id] = _HolderProgress(
                    proposal.version, digest, left, entry.tokens_per_s, now, entry.leaving, believed, unused
                )

    def peers_at(self, digest: str, alive: Iterable[str]) -> list[str]:
        """Those of `alive` that are at the version with this digest."""
        return [peer_id for peer_id in alive if peer_id in self._entries and self._entries[peer_id].digest == digest]

    def pending(self, peers: Iterable[str], *, now: float) -> dict[str, float]:
        """Estimated tokens in the drift of each peer."""
        known = {peer_id: self._entries[peer_id] for peer_id in peers if peer_id in self._entries}
        return {peer_id: min(_estimate(entry, now), entry.believed) for peer_id, entry in known.items()}

    def any_leaving(self, peers: Iterable[str]) -> bool:
        """Whether one of these peers is leaving and still has pending tokens."""
        return any(
            self._entries[peer_id].leaving and self._entries[peer_id].pending > 0
            for peer_id in peers
            if peer_id in self._entries
        )

    def forget(self, peer_id: str) -> None:
        """Remove a peer that does not hold the fragment."""
        self._entries.pop(peer_id, None)


def _estimate(entry: _HolderProgress, now: float) -> float:
    if entry.leaving:
        return entry.pending  # it has stopped training
    return entry.pending + entry.tokens_per_s * min(max(0.0, now - entry.heard_at), MAX_EXTRAPOLATION_S)
