"""Computes the tip of another history from a saved state that both histories share, instead of downloading it."""

from __future__ import annotations

import logging
from functools import partial

from swarm.averaging.catch_up.backlog import Lag
from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import NetworkError

log = logging.getLogger(__name__)


async def replay_from_common_state(
    applier: Applier, lag: Lag, found: Reconciliation, digest: str, source: str
) -> GlobalState | None:
    """The state with this digest, to which `found` leads. None if a download is cheaper, or results are gone."""
    if found.common is None or found.common == applier.ledger.state.version or applier.is_damaged:
        return None
    context = applier.context
    previous = applier.ledger.previous
    saved = await context.spool.run(partial(context.saved.tips, applier.fragment))
    digests = {tip.version: tip.digest for tip in saved if applier.history.includes(tip.version, tip.digest)}
    if previous is not None:
        digests[previous.version] = previous.digest
    version = max((version for version in digests if version <= found.common), default=None)
    if version is None:
        return None
    shared = applier.history.since(version, limit=found.common - version)
    commits = [*shared, *found.commits]
    results = applier.results
    sizes = [0 if one.results[0].hash in results.log else results.usual_bytes(one.proposal.bits) for one in commits]
    if len(shared) < found.common - version or sum(sizes) > lag.shape.download_bytes(context.run):
        return None
    state = previous
    if state is None or state.version != version:
        state = await context.states.open(applier.ledger.state, digests[version])
    try:
        for number, commit in enumerate(commits):
            if state is None or commit.proposal.base != state.digest:
                return None
            lag.state_bytes = sum(sizes[number:])
            state = await applier.recompute(state, commit, source)
    except NetworkError as error:
        log.info("fragment %d cannot be replayed from version %d: %s", applier.fragment, version, error)
        return None
    return state if state is not None and state.digest == digest else None
