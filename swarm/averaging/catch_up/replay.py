"""Catches up by fetching another peer's commits and applying them, which needs no download of its state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.history import COMMITS_AT_ONCE
from swarm.averaging.commits.messages import Commit
from swarm.averaging.commits.result_fetcher import FETCH_S
from swarm.errors import BadMessage
from swarm.network.wire import frames, records
from swarm.network.wire.records import Tip

MAX_COMMITS_BYTES = 2 * 1024 * 1024


async def replay_commits(applier: Applier, peer_id: str) -> bool:
    """Follow a peer's commits from the version before this peer's, whose newest commit the other may have replaced.
    Returns False if its newest commit did not become part of this peer's history, so that a download is needed."""
    is_there = False
    commits = await fetch_commits(applier, peer_id, {"since": max(0, applier.ledger.state.version - 1)})
    bases = [commit.proposal.base for commit in commits[1:]]
    status = applier.context.directory.alive().get(peer_id)
    tip = status.tip(applier.fragment) if status is not None else None
    if commits and tip is not None and tip.version == commits[-1].proposal.version:
        bases.append(tip.digest)
    for number, commit in enumerate(commits):
        signers = {peer_id for later in commits[number + 1 :] for peer_id in later.signers}
        backers, makes = signers | applier.voters.standing_at(bases[number:]), next(iter(bases[number:]), None)
        is_there = await applier.try_apply(commit, source=peer_id, backers=backers, makes=makes)
    return is_there


async def fetch_commits_leading_to(applier: Applier, tip: Tip, peer_id: str) -> list[Commit]:
    """Commits of a peer's history, up to the one that made `tip`. Empty where it has none of them. Raises
    NetworkError."""
    commits = await fetch_commits(applier, peer_id, {"to": tip.version, "digest": tip.digest})
    if commits and commits[-1].proposal.version != tip.version:
        raise BadMessage("commits that lead somewhere else")
    return commits


async def fetch_commits(applier: Applier, peer_id: str, which: Mapping[str, Any]) -> list[Commit]:
    """Commits of a peer's history, all checked except for their base. `which` is explained at
    `CommitHistory.answer`. Raises NetworkError."""
    header = {"fragment": applier.fragment, **which}
    _, body = await applier.context.call(peer_id, "commits", header, deadline_s=FETCH_S, max_answer=MAX_COMMITS_BYTES)
    raw = frames.parse_json(body).get("commits")
    if not isinstance(raw, list) or len(raw) > COMMITS_AT_ONCE:
        raise BadMessage("a list of commits that is none")
    commits = [records.parse(Commit, item) for item in raw]
    for commit in commits:
        commit.check(applier.layout.num_blocks, max_claim=applier.max_claimed_tokens)
    return commits
