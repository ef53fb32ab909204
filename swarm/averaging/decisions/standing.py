"""What a key counts for, judged by the work that commits have used. Keys cost nothing, so their number must not count.

Everything here follows from the run config, the state and the commit, so all peers decide alike (I1).
"""

import math
import statistics
from collections.abc import Collection, Mapping

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.policy import is_last_round
from swarm.config import RunConfig

NEGLIGIBLE_RATIO = 64
"""A contribution is negligible if both the largest one and a usual round have this many times its tokens"""
MAX_CLAIM_RATIO = 48
"""A claim is believed up to this multiple of the largest claim of another proven contributor, or up to a usual round"""
MIN_COMPARED_CLAIMS = 3


def negligible(tokens: Mapping[str, int], tokens_per_round: int) -> set[str]:
    """The peers that have trained next to nothing. A large claim cannot make a usual contribution negligible."""
    reference = min(max(tokens.values(), default=0), tokens_per_round)
    return {peer_id for peer_id, count in tokens.items() if count * NEGLIGIBLE_RATIO < reference}


def _minor(run: RunConfig, tokens: Mapping[str, int]) -> set[str]:
    """The `negligible` contributors. An exact mean has none, since every gradient counts."""
    return set() if run.averaging.method.is_exact else negligible(tokens, run.averaging.tokens_per_round)


def substantial(run: RunConfig, tokens: Mapping[str, int]) -> set[str]:
    """Those of these contributors that are not negligible or that the run trusts."""
    minor = _minor(run, tokens)
    return {peer_id for peer_id in tokens if peer_id not in minor or run.trusts(peer_id)}


def proven(run: RunConfig, state: GlobalState, peers: list[str]) -> list[str]:
    """Those of `peers` that the run trusts, or that have a recent contribution that is not negligible. Before the first
    commit, and in `sync` runs, which record no contributors, these are all."""
    if not state.contributor_history:
        return peers
    recent = {entry.peer_id: entry.tokens for entry in state.contributor_history}
    known = recent.keys() - negligible(recent, run.averaging.tokens_per_round)
    return [peer_id for peer_id in peers if peer_id in known or run.trusts(peer_id)]


def vote_weights(run: RunConfig, tokens: Mapping[str, int]) -> dict[str, float]:
    """Peer id -> weight of its vote, from the `tokens` of its newest contribution. No peer weighs more than the median,
    since peers count their tokens themselves. Negligible contributors do not move the median, and together they weigh
    as much as one of them."""
    minor = _minor(run, tokens)
    usual = statistics.median_low(count for peer_id, count in tokens.items() if peer_id not in minor) if tokens else 0
    return {
        peer_id: count / len(minor) if peer_id in minor else float(min(count, usual))
        for peer_id, count in tokens.items()
    }


def counted_tokens(
    run: RunConfig, state: GlobalState, claimed: Mapping[str, int], used: Collection[str]
) -> dict[str, int]:
    """Peer id -> its tokens that count for the schedule, the end of the run, credit and votes, in a commit that follows
    `state`. `used`: the peers whose contributions are in the result, at least in part.

    A contribution that was left out does not count. One that was used in part counts in full, since the rest follows in
    later rounds. If none was used, as when the learning rate has fallen to 0, the run must still reach its end:
    then proven contributors count, and in the last round others too. There none counts for more than the run lacks."""
    if run.averaging.method.is_exact:
        return dict(claimed)
    known = proven(run, state, list(claimed))
    counting = [peer_id for peer_id in claimed if peer_id in used]
    if not counting:
        counting = [peer_id for peer_id in known if state.contributor_history or run.trusts(peer_id)]
        if is_last_round(run, state.tokens):
            lacking = run.train.total_tokens - state.tokens
            each = lacking if counting else math.ceil(lacking / len(claimed))
            return {peer_id: min(claimed[peer_id], each) for peer_id in counting or claimed if lacking > 0}

    def believed(peer_id: str) -> int:
        others = [claimed[other] for other in known if other != peer_id]
        if run.trusts(peer_id) or not others or len(claimed) < MIN_COMPARED_CLAIMS:
            return claimed[peer_id]
        return min(claimed[peer_id], max(MAX_CLAIM_RATIO * max(others), run.averaging.tokens_per_round))

    return {peer_id: believed(peer_id) for peer_id in counting}
