"""How much further than one peer a swarm can step.

The *parallelism* P of a commit is its tokens divided by those of its largest contribution. Four equal peers have P = 4,
and speeds of 30:1:1 give P = 1.07.

To first order, the sum of P drifts is the drift of one peer that has trained on all their tokens. The sum overshoots in
directions of high curvature, in which each peer has already reached the minimum. So the swarm takes `speed_up(P)` times
the step of one peer, which levels off like the gain of a larger batch (https://arxiv.org/abs/1812.06162).

The longer a round is, the more of the error each peer removes by itself, and the later the average arrives, since the
next round is trained while this one travels. A multiple of the average then overshoots in most directions. So the
speed-up of a commit times the share of the run that it covers is at most `Limits.round_share`. On slow lines both
learning rates and the progress thus shrink together, down to those of one peer.
"""

from collections.abc import Iterable
from typing import NamedTuple

from swarm.averaging.state.contributor_history import ContributorHistory


class Limits(NamedTuple):
    critical_peers: float
    """The critical batch size, in batches of one peer. The speed-up approaches this value plus one"""
    round_share: float
    """A round that covers this share of the run gains nothing from several peers"""

    def speed_up(self, peers: float) -> float:
        """Progress of a swarm with parallelism `peers` and short rounds, as a multiple of that of its fastest peer."""
        return (self.critical_peers + 1) * peers / (self.critical_peers + peers)


def parallelism(tokens: Iterable[float]) -> float:
    """The sum of these token counts divided by the largest; 1 if there are none."""
    counts = sorted(tokens)
    return sum(counts) / counts[-1] if counts and counts[-1] > 0 else 1.0


def last_contributions(history: ContributorHistory) -> dict[str, int]:
    """Progress of each contributor to the newest commit, by peer id."""
    newest = max((entry.version for entry in history), default=0)
    return {entry.peer_id: entry.tokens for entry in history if entry.version == newest}


def last_parallelism(history: ContributorHistory) -> float:
    return parallelism(last_contributions(history).values())
