"""Catches up by fetching another peer's commits and applying them, which needs no download of its state."""

import contextlib
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import COMMITS_AT_ONCE
from swarm.averaging.commits.messages import Commit
from swarm.averaging.commits.result_fetcher import FETCH_S
from swarm.errors import BadMessage, NetworkError
from swarm.host import operations
from swarm.network.wire import frames, records
from swarm.network.wire.records import Tip

MAX_COMMITS_BYTES = 2 * 1024 * 1024


class ReplayStep(NamedTuple):
    """A commit of another peer's history. `CommitApplier.try_apply` explains the other fields."""

    commit: Commit
    backers: set[str]
    makes: str | None

    async def apply(self, applier: CommitApplier, source: str) -> bool:
        return await applier.try_apply(self.commit, source=source, backers=self.backers, makes=self.makes)


async def replay_commits(applier: CommitApplier, peer_id: str) -> bool:
    """Follow a peer's next commits. Returns False if the last of them did not become part of this peer's history, so
    that a download is needed."""
    is_there = False
    for step in await fetch_steps(applier, peer_id):
        is_there = await step.apply(applier, peer_id)
    return is_there


async def replay_stored_commits(applier: CommitApplier) -> None:
    """Apply the commits that a killed process had applied since its last checkpoint, as far as they are intact."""
    log = applier.results.log
    me = applier.context.keypair.peer_id
    with contextlib.suppress(NetworkError):
        while stored := await log.stored_commit(applier.ledger.state.version + 1):
            commit, digest = stored
            if not await applier.try_apply(commit, backers=[me], makes=digest):
                return
            operations.advance(1, "rounds")


async def fetch_steps(applier: CommitApplier, peer_id: str) -> list[ReplayStep]:
    """A peer's commits from the version before this peer's, whose newest commit the other may have replaced."""
    commits = await fetch_commits(applier, peer_id, {"since": max(0, applier.ledger.state.version - 1)})
    bases = [commit.proposal.base for commit in commits[1:]]
    status = applier.context.directory.alive().get(peer_id)
    tip = status.tip(applier.fragment) if status is not None else None
    if commits and tip is not None and tip.version == commits[-1].proposal.version:
        bases.append(tip.digest)
    steps = []
    for number, commit in enumerate(commits):
        signers = {peer_id for later in commits[number + 1 :] for peer_id in later.signers}
        backers = signers | applier.voters.standing_at(bases[number:])
        steps.append(ReplayStep(commit, backers, next(iter(bases[number:]), None)))
    return steps


def version_of(applier: CommitApplier, peer_id: str) -> int:
    """The version in a peer's newest status, or -1 unless it is a live holder."""
    status = applier.context.directory.alive().get(peer_id)
    tip = status.tip(applier.fragment) if status is not None else None
    return -1 if tip is None else tip.version


def furthest_holder(applier: CommitApplier, peers: Iterable[str], *, after: int) -> str | None:
    """The one of `peers` with the newest version, if that is newer than `after`."""
    furthest = max(peers, key=lambda peer_id: version_of(applier, peer_id), default=None)
    return furthest if furthest is not None and version_of(applier, furthest) > after else None


async def fetch_commits_leading_to(applier: CommitApplier, tip: Tip, peer_id: str) -> list[Commit]:
    """Commits of a peer's history, up to the one that made `tip`. Empty where it has none of them. Raises
    NetworkError."""
    commits = await fetch_commits(applier, peer_id, {"to": tip.version, "digest": tip.digest})
    if commits and commits[-1].proposal.version != tip.version:
        raise BadMessage("commits that lead somewhere else")
    return commits


async def fetch_commits(applier: CommitApplier, peer_id: str, which: Mapping[str, Any]) -> list[Commit]:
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
