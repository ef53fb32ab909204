"""Asks the members of a proposal to take part, and gathers their answers.

It ends early if the round cannot succeed: a reducer has failed, a member is at another version, or a better-ranked
opener was first. The timeouts are in deadlines.py.
"""

import asyncio
import contextlib
import logging
from dataclasses import dataclass, field
from typing import Any

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import BUSY_REASON, RoundInvitation, RoundProposal, member_message
from swarm.averaging.context import RoundContext
from swarm.averaging.round.deadlines import MIN_REPLY_S
from swarm.averaging.round.member import Member
from swarm.averaging.state import policy
from swarm.errors import NetworkError, PeerGone, PeerRefused
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.keys import verify

MADDRS_PER_MEMBER = 2
"""The addresses of each member that are sent along with a proposal"""

log = logging.getLogger(__name__)


@dataclass
class Replies:
    """The answers to one proposal."""

    tokens: dict[int, int] = field(default_factory=dict)
    """The tokens that each member contributes"""
    signatures: dict[int, str] = field(default_factory=dict)
    """Each member's signature for these tokens"""
    endorsements: dict[int, int] = field(default_factory=dict)
    """The applicants that each member has endorsed with that signature"""
    failed: set[str] = field(default_factory=set)
    silent: set[str] = field(default_factory=set)
    """Those of `failed` that did not answer at all"""
    at_other_version: list[str] = field(default_factory=list)
    busy: bool = False
    """Whether a member is in the round of a better-ranked opener"""

    def may_continue(self, reducers: set[str]) -> bool:
        return not (self.busy or self.at_other_version or self.failed & reducers)


class Invitations:
    """Sends the proposals of one fragment's opener, and collects the answers."""

    def __init__(self, context: RoundContext, applier: CommitApplier, member: Member) -> None:
        self._context = context
        self._member = member
        self._deadlines = member.timing.deadlines
        self._stragglers = member.stragglers
        self._known = applier.known
        self._max_tokens = applier.max_claimed_tokens
        self._coming: tuple[str, set[str]] = "", set()
        """(id of the newest proposal, members that have sent `coming`)"""

    def on_coming(self, proposal_id: object, peer_id: str) -> None:
        """Handle `coming`: a member will take part, but needs more time."""
        if proposal_id == self._coming[0]:
            self._coming[1].add(peer_id)

    async def send(self, proposal: RoundProposal) -> Replies:
        """Invite all members, including this peer, and return their answers.

        Dispensable stragglers count as failed unless they answer before the last of the others."""
        clock = asyncio.get_running_loop().time
        me = self._context.keypair.peer_id
        began, replies = clock(), Replies()
        self._coming = proposal.id, set()
        reducers = set(proposal.reducers)
        dispensable = self._stragglers.dispensable(proposal.members)
        contacts = self._context.directory.contacts(proposal.members, max_maddrs=MADDRS_PER_MEMBER)
        invitation = RoundInvitation(proposal=proposal, contacts=contacts).model_dump()
        # idle keys must not lengthen the wait, but before the first commit all members are strangers
        known = sum(proposal.version == 1 or peer_id in self._known for peer_id in proposal.members)
        least_s = MIN_REPLY_S * policy.crowd_factor(known)
        tasks = {
            asyncio.ensure_future(
                self._member.take_part(proposal)
                if peer_id == me
                else self._ask(peer_id, invitation, proposal.push_s, least_s)
            ): member
            for member, peer_id in enumerate(proposal.members)
        }
        try:
            pending = set(tasks)
            awaited = {task for task, member in tasks.items() if proposal.members[member] not in dispensable}
            while pending & awaited and replies.may_continue(reducers):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    self._hear(task, proposal, tasks[task], replies)
            replies.failed |= {proposal.members[tasks[task]] for task in pending - awaited}
            # the others that have not answered were silent for as long, unless the reducer's link ended at once
            if reducers & replies.silent and clock() - began >= MIN_REPLY_S:
                late = {proposal.members[tasks[task]] for task in pending} - self._coming[1]
                replies.failed |= late
                replies.silent |= late
            if len(replies.tokens) == len(proposal.members):
                self._deadlines.all_answered(clock() - began)
            self._context.delays.measure(sorted(replies.silent))
            return replies
        finally:
            await cancel_and_wait(tasks)

    async def _ask(self, peer_id: str, invitation: dict[str, Any], push_s: float, least_s: float) -> dict[str, Any]:
        """Raises PeerGone if the peer does not answer in time. A stranger gets `least_s`."""
        silence_s = max(least_s, self._deadlines.max_silence_s(push_s)) if peer_id in self._known else least_s
        longest_s = max(silence_s, self._deadlines.longest_s(push_s))
        asking = asyncio.ensure_future(
            self._context.ask(peer_id, "open", invitation, deadline_s=longest_s + policy.MAX_WAIT_S)
        )
        try:
            await asyncio.wait([asking], timeout=silence_s)
            if not asking.done() and (extra_s := self._stragglers.extra_s([peer_id])):  # perhaps measured meanwhile
                await asyncio.wait([asking], timeout=extra_s)
            if not asking.done() and peer_id in self._coming[1] and self._deadlines.believes(peer_id):
                await asyncio.wait([asking], timeout=longest_s - silence_s)
                if not asking.done():
                    self._deadlines.on_no_show(peer_id)
            if not asking.done():
                raise PeerGone("open: no answer in time")
            return await asking
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    def _hear(
        self, answered: asyncio.Future[dict[str, Any]], proposal: RoundProposal, member: int, replies: Replies
    ) -> None:
        peer_id = proposal.members[member]
        # with a roster the committee's majority decides, so that no single seat can hold up the rounds
        one_can_stop = not proposal.has_roster
        try:
            answer = answered.result()
        except NetworkError as error:
            log.info("round of fragment %d: %s: %s", proposal.fragment, peer_id[-6:], error)
            refused = isinstance(error, PeerRefused)
            replies.busy |= refused and BUSY_REASON in str(error) and one_can_stop
            replies.failed.add(peer_id)
            if not refused and peer_id not in self._coming[1]:
                replies.silent.add(peer_id)
            return
        self._deadlines.answered(peer_id)
        tokens = answer.get("tokens")
        if answer.get("elsewhere") is True and one_can_stop:
            replies.at_other_version.append(peer_id)
        elif (
            type(tokens) is int
            and 0 <= tokens <= self._max_tokens
            and self._is_signed(answer, proposal, member, tokens, replies)
        ):
            replies.tokens[member] = tokens
        else:
            replies.failed.add(peer_id)

    def _is_signed(
        self, answer: dict[str, Any], proposal: RoundProposal, member: int, tokens: int, replies: Replies
    ) -> bool:
        """Record a member's signature. Returns False if it is missing or invalid."""
        said = answer.get("signature", "")
        endorsed = answer.get("endorsed", 0)
        if not proposal.is_endorsement(endorsed):
            return False
        with contextlib.suppress(ValueError, TypeError):
            message = member_message(proposal.id, tokens, endorsed)
            if len(said) == 128 and verify(proposal.members[member], message, bytes.fromhex(said)):
                replies.signatures[member], replies.endorsements[member] = said.lower(), endorsed
                return True
        return False
