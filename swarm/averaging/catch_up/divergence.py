"""Finds out who is wrong when two peers have made different states from the same commit (I1)."""

from __future__ import annotations

import asyncio

from swarm.averaging.catch_up.replay import fetch_commits_leading_to
from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.messages import Commit
from swarm.errors import NetworkError
from swarm.network.wire.records import Tip


async def is_outvoted(applier: Applier, commit: Commit, digest: str) -> bool:
    """Whether most of the commit's live signers have made the state with `digest` from it, unlike this peer. Among
    invited peers the lower digest wins a tie, so that two of them agree again."""
    context = applier.context
    state = applier.ledger.state
    tip = Tip(version=commit.proposal.version, digest=digest, tokens=0)

    async def has_made_it(peer_id: str) -> bool:
        try:
            commits = await fetch_commits_leading_to(applier, tip, peer_id)
        except NetworkError:
            return False
        return bool(commits) and commits[-1].hash == commit.hash

    asked = [peer_id for peer_id in context.directory.alive() if peer_id in commit.signers and peer_id in applier.known]
    answers = await asyncio.gather(*map(has_made_it, asked))
    witnesses = [peer_id for peer_id, agrees in zip(asked, answers, strict=True) if agrees]
    if applier.ledger.state is not state:
        return False
    margin = 2 * len(witnesses) - (len(asked) + 1)
    if context.run.is_private:
        return margin > 0 or (margin == 0 and state.version == tip.version and digest < state.digest)
    return margin > 0 and applier.voters.accept(state, witnesses)
