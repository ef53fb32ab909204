"""Receives the result of each part of a round, from this peer's own reducer or from another."""

import asyncio

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import Contributor, ContributorTokens, PartResult, RoundProposal
from swarm.averaging.round.timing import RoundTiming
from swarm.averaging.state.contributor_history import PRESENT_VERSIONS
from swarm.network.wire.keys import verify


class ResultInbox:
    """Keeps the results of one fragment for the commit that names them, and for this peer's own proposal."""

    def __init__(self, applier: CommitApplier, timing: RoundTiming) -> None:
        self._context = applier.context
        self._applier = applier
        self._timing = timing
        self._own_proposal_id = ""
        self._signed: dict[tuple[int, ContributorTokens], PartResult] = {}
        """These are the results of this peer's own proposal, by their part and their contributors."""
        self.has_news = asyncio.Event()
        """It is set when such a result arrives."""

    def collect_for(self, proposal: RoundProposal) -> None:
        """Begin to collect the results of a proposal that this peer opens, and forget those of its last one."""
        self._own_proposal_id = proposal.id
        self._signed.clear()

    def signed_result(self, part: int, contributors: ContributorTokens) -> PartResult | None:
        """Return the result of a part of this peer's own proposal, if one with these contributors has arrived."""
        return self._signed.get((part, contributors))

    def add(self, proposal: RoundProposal, part: int, contributors: ContributorTokens, result: PartResult) -> None:
        """Take a result whose bytes are in the context's `results`."""
        self._keep_for_commit(proposal, part, result)
        if proposal.id == self._own_proposal_id and is_signed(proposal, part, contributors, result):
            self._signed[part, contributors] = result
            self.has_news.set()
        is_own_result = proposal.reducer_of(proposal.parts[part]) == self._context.keypair.peer_id
        if is_own_result and proposal.version <= PRESENT_VERSIONS:
            self._note_colleagues(proposal, contributors, result)

    def _keep_for_commit(self, proposal: RoundProposal, part: int, result: PartResult) -> None:
        joined = self._applier.attendance.joined(proposal.id)
        if joined is None:
            return
        if (data := self._context.results.get(result.hash)) is not None:
            self._applier.results.hold(part, data, result.hash)
        if self._applier.is_large and part not in joined.reduced_parts:
            joined.reduced_parts.add(part)  # the round's bytes advance
            now = asyncio.get_running_loop().time()
            joined.until = max(joined.until, now + self._timing.patience_s(proposal))

    def _note_colleagues(self, proposal: RoundProposal, contributors: ContributorTokens, result: PartResult) -> None:
        """This peer has seen their work, and may miss the commit that would make them its first colleagues."""
        kept = result.kept or [100] * len(contributors)
        used = {}
        for (member, tokens), share in zip(contributors, kept, strict=True):
            if share:
                used[proposal.members[member]] = tokens
        self._context.colleagues.add_contributors(self._context.run, used)


def is_signed(proposal: RoundProposal, part: int, contributors: ContributorTokens, result: PartResult) -> bool:
    """Whether the reducer of this part has signed this result for these contributors."""
    named = [Contributor(member=member, tokens=tokens) for member, tokens in contributors]
    reducer = proposal.reducer_of(proposal.parts[part])
    message = result.message(proposal.id, part, named)
    return result.fits(len(named)) and verify(reducer, message, bytes.fromhex(result.signature))
