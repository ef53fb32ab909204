"""Chooses between two histories of a fragment that have been apart for long.

After a short fork both sides know who contributed just before it, and those peers vote (fork_choice.py). After a long
one they may be gone or forgotten, so the rule here uses only what both sides can see: the tokens of each history, and
the living peers on each side.

- The history with more tokens wins, unless the other one has more than twice as many peers.
- Token counts are claims, so a peer only follows a side on which it knows at least half as many peers as its own side
  has. Keys that have never trained with it do not count, however many there are.
- Keys that have trained next to nothing count on neither side, except in `sync` runs, which record no contributors.
- A peer does not count those that it has caught lying on its own side, where they could keep the swarm split.

Two sides that count alike never both decide to move. Both stay if the winning side consists mostly of peers that joined
after the fork; the user is then told (catch_up/departure.py).
"""

from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, replace

from swarm.averaging.commits import history
from swarm.averaging.commits.messages import Commit
from swarm.averaging.decisions import standing
from swarm.averaging.state import contributor_history
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig

SHORT_FORK_VERSIONS = 8
"""A fork is long once either side has made more versions than this"""
PEER_RATIO = 2


@dataclass(frozen=True)
class Sides:
    """The peers on both sides of a fork, as one peer sees them."""

    here: Set[str]
    """The living peers in this peer's history, including itself"""
    worked_here: Set[str]
    """Peers that have contributed to this history lately, alive or not"""
    there: Set[str]
    """The living peers in the other history"""
    known: Set[str]
    """Those of `there` that have trained with this peer, or that it has another reason to trust"""
    abstaining: Set[str]
    """Peers on either side that have just woken up, and may be about to change sides"""

    def without(self, peers: Set[str]) -> Sides:
        return replace(self, here=self.here - peers, worked_here=self.worked_here - peers, there=self.there - peers)


def trained_with(run: RunConfig, state: GlobalState, commits: Sequence[Commit], me: str) -> set[str]:
    """The peers whose training this one has witnessed: in its own `state`, or in those `commits` of the other history
    that it has signed. After a crash its state may lack rounds that it took part in."""
    found = standing.substantial(run, {entry.peer_id: entry.tokens for entry in state.contributor_history})
    least = 0 if run.averaging.method.is_exact else max(state.credit.values(), default=0) / standing.NEGLIGIBLE_RATIO
    found |= {peer_id for peer_id, tokens in state.credit.items() if tokens >= least}
    for commit in commits:
        if me in commit.contributions:
            found |= standing.substantial(run, _used_tokens([commit]))
    return found


def idle_keys(run: RunConfig, state: GlobalState, found: history.Reconciliation, peers: Set[str]) -> set[str]:
    """Those of `peers` that have lately trained next to nothing, in this peer's history and in the other one. Both
    histories are read equally far back, or the two sides would count each other differently."""
    if run.averaging.method.is_exact:
        return set()
    versions = min(contributor_history.KEPT_VERSIONS, history.KEPT_COMMITS)
    tokens = _used_tokens(found.commits[-versions:])
    forgotten_there = min(found.common or 0, found.commits[-1].proposal.version - versions) if found.commits else 0
    for entry in state.contributor_history:
        if entry.version > max(state.version - versions, forgotten_there):
            tokens[entry.peer_id] = max(entry.tokens, tokens.get(entry.peer_id, 0))
    return {peer_id for peer_id in peers - standing.substantial(run, tokens) if not run.trusts(peer_id)}


def _used_tokens(commits: Iterable[Commit]) -> dict[str, int]:
    """Peer id -> its largest contribution that reducers have used."""
    tokens: dict[str, int] = {}
    for commit in commits:
        for peer_id in commit.used:
            tokens[peer_id] = max(commit.contributions[peer_id], tokens.get(peer_id, 0))
    return tokens


def is_known(sides: Sides) -> bool:
    """Whether this peer knows enough peers of the other side to believe what they claim."""
    return bool(sides.known) and PEER_RATIO * len(sides.known) >= len(sides.here - sides.abstaining)


def yields(sides: Sides, *, is_shorter: bool) -> bool:
    """Whether this peer moves to the other history. `is_shorter`: its own history has the lower rank."""
    if not is_known(sides):
        return False
    defenders = (sides.here | sides.worked_here) - sides.there
    return is_shorter or len(sides.there - sides.abstaining) > PEER_RATIO * len(defenders)
