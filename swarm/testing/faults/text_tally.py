"""Counts how much of each text is in a simulated model, and how much the owner's lists had planned."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from swarm.averaging.state.global_state import GlobalState
from swarm.testing.faults.friend import Friend


@dataclass(frozen=True)
class Counts:
    """Up to one state."""

    tokens: int = 0
    credit: Mapping[str, int] = field(default_factory=dict)
    committed: Counter[Friend] = field(default_factory=Counter)
    """By process, since a restart can change a peer's rows"""
    planned: Counter[str] = field(default_factory=Counter)
    """By topic"""

    def trained(self) -> dict[str, float]:
        """Tokens by topic. The work of a process is divided as its steps were."""
        trained = defaultdict[str, float](float)
        for peer, tokens in self.committed.items():
            for topic, steps in peer.topic_steps.items():
                trained[topic] += tokens * steps / peer.topic_steps.total()
        return trained


class TextTally:
    """The run returns to an earlier state if all holders of the newest one leave, so each state has its own counts."""

    def __init__(self) -> None:
        self.counts = Counts()
        self._by_digest = {"": self.counts}

    def follow(self, state: GlobalState, processes: Mapping[str, Friend], shares: Mapping[str, float]) -> None:
        """`processes` is by peer id, and `shares` by topic."""
        if state.digest not in self._by_digest:
            before = next(
                counts
                for counts in [self.counts, *reversed(self._by_digest.values())]
                if all(tokens <= state.credit.get(peer_id, 0) for peer_id, tokens in counts.credit.items())
            )
            added = Counter(state.credit) - Counter(before.credit)
            committed = Counter({processes[peer_id]: tokens for peer_id, tokens in added.items()})
            planned = Counter({topic: round(share * added.total()) for topic, share in shares.items()})
            counts = Counts(state.tokens, state.credit, before.committed + committed, before.planned + planned)
            self._by_digest[state.digest] = counts
        self.counts = self._by_digest[state.digest]
