"""Which peers to ask for the result of a part that did not arrive by itself."""

from __future__ import annotations

import hashlib

from swarm.averaging.commits.messages import Commit


def sources_of_part(commit: Commit, part: int, *, me: str, source: str = "") -> tuple[list[str], str]:
    """(peers that should have a part's result, in the order in which to ask them; the one of them that may be about to
    receive it, so that it pays to wait for its answer, or ""). `source`: the peer that sent the commit.

    Members of a round are sent all results and rarely miss one. A peer without a place in a crowded round is sent none.
    It asks the peer that sent the commit, then the members, in an order that differs from peer to peer. In a subgroup
    (averaging/round/subgroup.py) each part is fetched from the leader by one peer, and by the others from that one.
    Otherwise the leader would send the whole fragment to each of six peers.
    """
    proposal = commit.proposal
    if not proposal.crowded or me in proposal.members:
        everybody = [proposal.reducer_of(proposal.parts[part]), *proposal.members, *([source] if source else [])]
        return everybody, ""
    others = sorted(proposal.members, key=lambda peer_id: hashlib.sha256(f"{part}/{me}/{peer_id}".encode()).digest())
    found = commit.subgroup_with(me)
    if found is None:
        return [*([source] if source else []), *others], ""
    leader, subgroup = found
    relays = sorted(subgroup.tokens.keys() - {leader})
    relay = relays[part % len(relays)]
    return ([leader, *others], "") if relay == me else ([relay, leader, *others], relay)
