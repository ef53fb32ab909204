"""Replays another peer's commits until this one is level, unless a download is cheaper."""

import asyncio
import contextlib
import math
import statistics
from collections.abc import Sequence

from swarm.averaging.catch_up.backlog import Backlog
from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.catch_up.replay import ReplayStep, fetch_commits_leading_to, fetch_steps, version_of
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import COMMITS_AT_ONCE
from swarm.averaging.commits.messages import Commit
from swarm.averaging.state.global_state import GlobalState, in_chunks
from swarm.errors import BadMessage, NetworkError
from swarm.network.wire.records import Tip

SMALL_STATE_CHUNKS = 64
"""Up to this size, bytes matter only if the line turns out to be slow"""


def is_large(state: GlobalState | StateShape) -> bool:
    return state.num_chunks > SMALL_STATE_CHUNKS


class Replayer:
    def __init__(self, backlog: Backlog) -> None:
        self._backlog = backlog

    def is_costly(self, applier: CommitApplier) -> bool:
        """Whether transfers of this fragment take long enough for their size to matter."""
        return applier.is_large or self._backlog.is_long(applier.fragment)

    async def replay(self, applier: CommitApplier, peer_id: str) -> bool:
        """Apply the commits that this peer lacks from another peer. Returns False if a download is needed. It also ends
        if this peer gains nothing on the other one. Raises NetworkError."""
        previous_gap = math.inf
        state_bytes = StateShape.of(applier.ledger.state).download_bytes(applier.context.run)
        with contextlib.ExitStack() as stack:
            lag = None
            while True:
                steps = await fetch_steps(applier, peer_id)
                if not steps:
                    return False
                await self._compare_digests(applier, steps)
                gap = _gap(applier, steps, peer_id)
                for step in steps:
                    missing = _missing_bytes(applier, steps, peer_id)
                    if applier.is_damaged or (self.is_costly(applier) and missing > state_bytes):
                        return False
                    # A few bytes are slow only by a line's delay, for which rounds wait (commits/line_delays.py).
                    is_much = self.is_costly(applier) or (gap > 1 and in_chunks(missing) >= 1)
                    if lag is None and is_much and _was_missed(applier, step, gap):
                        lag = stack.enter_context(self._backlog.track(applier))
                    if lag is not None:
                        lag.result_bytes = missing
                    is_there = await step.apply(applier, peer_id)
                if lag is None or not is_there:
                    return is_there
                lag.result_bytes = 0
                if not 0 < gap < previous_gap or not (lag.is_long or len(steps) == COMMITS_AT_ONCE):
                    return True
                previous_gap = gap

    async def _compare_digests(self, applier: CommitApplier, steps: Sequence[ReplayStep]) -> None:
        """Notice if both peers have applied the same commit with different results. Raises BadMessage if nothing
        speaks for the other's state: a choice between histories would count the same signers for both."""
        commit, _, digest = steps[0]
        own = applier.history.commit(commit.proposal.version)
        if own is None or own.hash != commit.hash:
            return
        if digest is None or applier.history.includes(commit.proposal.version, digest):
            return
        if await is_outvoted(applier, commit, digest):
            applier.mark_damaged("differ from those that the other peers have made from the same round")
        elif len(steps) == 1:
            raise BadMessage("another state from the same commit")


def _gap(applier: CommitApplier, steps: Sequence[ReplayStep], peer_id: str) -> int:
    newest = max(steps[-1].commit.proposal.version, version_of(applier, peer_id))
    return newest - applier.ledger.state.version


def _missing_bytes(applier: CommitApplier, steps: Sequence[ReplayStep], peer_id: str) -> int:
    """An estimate of the results that a replay has yet to fetch."""
    each = statistics.fmean(applier.results.usual_bytes(step.commit.proposal.bits) for step in steps)
    spooled = applier.results.log.versions_after(applier.ledger.state.version)
    return round(each * max(0, _gap(applier, steps, peer_id) - spooled))


def _was_missed(applier: CommitApplier, step: ReplayStep, gap: int) -> bool:
    """Whether this is a valid next commit, and not merely one whose results are still on their way."""
    proposal = step.commit.proposal
    if gap == 1 and (proposal.crowded or applier.context.keypair.peer_id in step.commit.signers):
        return False
    return proposal.base == applier.ledger.state.digest and applier.has_majority(step.commit, step.backers)


async def is_outvoted(applier: CommitApplier, commit: Commit, digest: str) -> bool:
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
