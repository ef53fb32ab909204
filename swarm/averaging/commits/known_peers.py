"""Which peers have a record as contributors to a fragment, and what that allows them in its rounds."""

from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.commits.voters import Voters
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions import standing
from swarm.averaging.state.ledger import Ledger


class KnownPeers:
    def __init__(self, context: RoundContext, ledger: Ledger, history: CommitHistory, voters: Voters) -> None:
        self._context = context
        self._ledger = ledger
        self._history = history
        self._voters = voters

    def __contains__(self, peer_id: str) -> bool:
        """Whether that peer is a known contributor to this peer's state, or one through which this peer joined."""
        named = any(entry.peer_id == peer_id for entry in self._ledger.state.contributor_history)
        named = named or peer_id in self._voters.newest_committee
        return named or self._history.has_contributor(peer_id) or peer_id in self._context.trusted

    def proven(self, peers: list[str]) -> list[str]:
        """Those of `peers` that may reduce parts in the next round of any opener (`standing.proven`)."""
        if (roster := self._ledger.state.control.roster) is not None:
            committee = set(roster.committee)
            return [peer_id for peer_id in peers if peer_id in committee]
        return standing.proven(self._context.run, self._ledger.state, peers)

    def may_lead(self, peer_id: str) -> bool:
        """Whether that peer may open a round even if known contributors are available."""
        if (roster := self._ledger.state.control.roster) is not None:
            return peer_id in roster.committee
        return peer_id in self and (peer_id in self._context.trusted or bool(self.proven([peer_id])))
