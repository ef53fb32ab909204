"""The opener of a round invites the others, waits for the reducers' results and signs the commit (see protocol.py).

It decides which peers are in a round by their answers: a contribution that not every reducer has is left out, and a
reducer that is gone gets no part in the next attempt. Only the commit changes a peer's ledger.
"""

import asyncio
import contextlib
import logging

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import (
    Commit,
    Contributor,
    ContributorTokens,
    Part,
    RoundProposal,
    contributors_of,
    make_commit,
)
from swarm.averaging.commits.result_fetcher import OversizedResult
from swarm.averaging.context import RoundContext
from swarm.averaging.round.admission import seating_for
from swarm.averaging.round.invitations import Invitations
from swarm.averaging.round.member import Member
from swarm.averaging.round.results import ResultCollector
from swarm.averaging.state import policy
from swarm.averaging.state.layout import FragmentLayout
from swarm.errors import NetworkError

OPENING_ATTEMPTS = 3
ANNOUNCE_S = 10.0

log = logging.getLogger(__name__)


class Opener:
    """Opens and commits rounds of one fragment. `member` takes this peer's own part in them."""

    def __init__(self, context: RoundContext, applier: CommitApplier, member: Member) -> None:
        self._context = context
        self._applier = applier
        self._member = member
        self._fragment = applier.fragment
        self._me = context.keypair.peer_id
        self._layout: FragmentLayout = applier.layout
        self.at_other_version: list[str] = []
        """The invited peers that are at another version. This peer follows them before it opens again."""
        self.missing: set[str] = set()
        """The members that failed in this peer's newest proposal, until the next commit."""
        self._at_least = 0
        self._crowded = False
        self._known_slow: set[str] = set()
        """The members that were slow at a proposal since this peer's last commit, so that each can abort only one."""
        self._announced = ""
        """The id of the newest proposal whose commit this peer has sent out."""
        self.deadlines = member.timing.deadlines
        self.invitations = Invitations(context, applier, member)
        self.result_collector = ResultCollector(context, member.reducer, member.inbox, is_large=applier.is_large)
        self._attempting: tuple[str, asyncio.Task[tuple[Commit | None, set[str]]]] | None = None

    async def open(
        self, members: list[str], reducers: list[str], *, at_least: int = 0, crowded: bool = False
    ) -> Commit | None:
        """Open the round to the next version, and repeat it without the reducers that fail.

        Args:
            members: The other peers to invite.
            reducers: The members that may reduce parts, which can include this peer.
            at_least: A round with fewer tokens is aborted.
            crowded: Whether the fragment has more holders than these.

        Returns:
            The commit, or None if the round has failed. Every drift is then unchanged.
        """
        self._at_least = at_least
        self._crowded = crowded
        self.at_other_version = []
        for _ in range(OPENING_ATTEMPTS):
            stragglers = self._member.stragglers.among([self._me, *members])
            reducers = [peer_id for peer_id in reducers if peer_id not in stragglers]
            proposal = self._make_proposal(members, reducers)
            self._member.inbox.collect_for(proposal)
            attempt = asyncio.ensure_future(self._attempt(proposal))
            self._attempting = proposal.id, attempt
            try:
                await asyncio.gather(attempt, return_exceptions=True)  # raises only if this task is cancelled
            finally:
                self._attempting = None
            commit, failed = (None, set()) if attempt.cancelled() else attempt.result()  # see `yield_to`
            if commit is not None:
                return commit
            for peer_id in proposal.members[1:]:
                self._spawn_tell(peer_id, "abort", {"fragment": self._fragment, "id": proposal.id})
            self._member.abort(proposal.id, by=proposal.opener)
            if self._announced != proposal.id:  # it cannot be committed, so it must not displace other contributions
                self._applier.ledger.withdraw(proposal.id)
            if not failed or self.at_other_version:
                return None
            names = ", ".join(peer_id[-6:] for peer_id in sorted(failed))
            log.info("fragment %d: opening the round again, with no parts for %s", self._fragment, names)
            # a live peer that failed is still invited: it may be at a newer version, and would say so
            gone = failed - set(self._context.directory.alive())
            members = [peer_id for peer_id in members if peer_id not in gone]
            reducers = [peer_id for peer_id in reducers if peer_id not in failed]
        return None

    def yield_to(self, proposal_id: str) -> None:
        """Abort this peer's own proposal unless it is the given one."""
        if self._attempting is not None and self._attempting[0] != proposal_id:
            self._attempting[1].cancel()

    def replace_slow_reducers(self) -> None:
        """Abort this peer's proposal if a reducer has turned out to be slow. Every member would have to wait for its
        results, and the next proposal gives it no parts."""
        proposal = self._member.proposal
        if proposal is None or self._attempting is None or self._attempting[0] == self._announced:
            return
        if (self._member.uplinks.slow(proposal.members) - self._known_slow) & set(proposal.reducers):
            self._attempting[1].cancel()

    def _make_proposal(self, members: list[str], reducers: list[str]) -> RoundProposal:
        run = self._applier.run
        state = self._applier.ledger.state
        everyone = [self._me, *members]
        uplinks = self._member.uplinks
        self._known_slow |= uplinks.slow(everyone)
        equal = policy.split_into_parts(self._layout.num_blocks, reducers or [self._me], fragment=self._fragment)
        assigned = uplinks.assign([reducer for _, _, reducer in equal], everyone)
        parts = [
            Part(start=start, end=end, reducer=everyone.index(reducer))
            for (start, end, _), reducer in zip(equal, assigned, strict=True)
        ]
        push_s = max(self.deadlines.push_s(), uplinks.deadline_s(assigned, everyone))
        stragglers = self._member.stragglers
        extra_s = stragglers.extra_s(set(members) - stragglers.dispensable(everyone))
        return RoundProposal(
            fragment=self._fragment,
            version=state.version + 1,
            base=state.digest,
            members=everyone,
            parts=parts,
            nonce=f"{self._context.nonces.getrandbits(64):016x}",
            push_s=min(push_s + extra_s, policy.MAX_WAIT_S),
            bits=policy.round_bits(run, state.tokens, alone=not members),
            crowded=self._crowded,
            is_slow=self._context.delays.is_own_line_busy(members),
            amendment=self._context.amendments.next_for(state),
            seating=seating_for(self._context, state),
        )

    async def _attempt(self, proposal: RoundProposal) -> tuple[Commit | None, set[str]]:
        """Invite the members, collect the results, and sign and send the commit.

        It returns the commit and the peers that have failed. Without either, another opener was first, or there is
        nothing to average."""
        clock = asyncio.get_running_loop().time
        began = clock()
        reducers = set(proposal.reducers)
        replies = await self.invitations.send(proposal)
        self.missing = set(replies.failed)
        self.at_other_version = replies.at_other_version
        failed = replies.failed
        if replies.busy:
            return None, set()
        is_rollback = self._applier.ledger.state.control.is_rolled_back_by(proposal.amendment)
        if not is_rollback and self._context.lacks_text(failed):
            return None, set()
        contributors = contributors_of(replies.tokens)
        if _tokens(contributors) < self._at_least:
            return None, set()  # it went into a commit after they had told of it
        if not contributors or self.at_other_version or reducers & failed:
            return None, failed  # the parts of a reducer that is gone go to another
        offered = contributors
        results, contributors, lost = await self.result_collector.collect(proposal, contributors, all_spoke=not failed)
        failed |= lost
        left_out = {proposal.members[member] for member, _ in set(offered) - set(contributors)}
        self.missing = failed | left_out
        if results is None or _tokens(contributors) < self._at_least:
            self._back_off(left_out)
            return None, failed
        if left_out and not is_rollback and self._context.lacks_text(self.missing):
            self._back_off(left_out)
            return None, set()
        self.deadlines.committed(clock() - began)
        named = [Contributor(member=member, tokens=tokens) for member, tokens in contributors]
        tokens_in = dict(contributors)
        signatures = [
            replies.signatures.get(member, "") if replies.tokens.get(member) == tokens_in.get(member, 0) else ""
            for member in range(len(proposal.members))
        ]
        endorsements = [replies.endorsements[member] if said else 0 for member, said in enumerate(signatures)]
        commit = make_commit(self._context.keypair, proposal, named, results, signatures, endorsements)
        if not self._applier.has_majority(commit):
            self._back_off(left_out)
            return None, set()  # no peer would follow it: the missing ones may be in a round of their own
        self._announced = proposal.id
        self._known_slow.clear()
        for peer_id in proposal.members[1:]:
            self._spawn_tell(peer_id, "commit", {"commit": commit.document})
        try:
            await self._applier.try_apply(commit, began_at=began)
        except OversizedResult as error:  # every holder refuses it
            return None, failed | error.reducers
        return commit, failed

    def _back_off(self, left_out: set[str]) -> None:
        """Give the next round more time, if this one has failed for lack of a live contributor's bytes."""
        late = left_out & self._context.directory.alive().keys()
        if any(peer_id in self._applier.known or self._context.run.trusts(peer_id) for peer_id in late):
            self.deadlines.on_late_contributions()

    def _spawn_tell(self, peer_id: str, method: str, header: dict[str, object]) -> None:
        async def send() -> None:
            with contextlib.suppress(NetworkError):  # a peer that misses it sees the new tip in a status
                await self._context.notify(peer_id, method, header, b"", ANNOUNCE_S)

        self._context.spawn(send())


def _tokens(contributors: ContributorTokens) -> int:
    return sum(tokens for _, tokens in contributors)
