"""All-reduce in two levels, for a fragment with more holders than a round has room for.

Every member of a round sends to every reducer, so a round has 64 members at most. Where there are more holders, each
member leads a subgroup: it first averages with up to six holders that are not members. A subgroup has a proposal of its
own, with the parts of the round, but its average is not committed. The leader contributes it to the round, with the
tokens of all.

    in the subgroup    members -> its reducers, a few parts each  what each has learnt, as in any round
                       reducers -> leader                         the mean of it
    in the round       leaders -> reducers -> leaders             as in any round
    afterwards         leader -> its subgroup                     the commit; they fetch the results by their hash

So a peer sends no more in a round of 448 than in one of 64: its contribution and a share of the results. A leader sends
up to twice as much, and peers take turns at it. The commit names every peer that is in it, so each knows whether its
contribution was absorbed (I2). A subgroup may fail, because a peer dies or is in the round of a better-ranked opener.
Then the leader contributes alone, and the others keep their drift for a later round.

Moshpit (https://arxiv.org/abs/2103.03239) averages on a grid instead. There peers end with different averages as soon
as one is missing, and would have to agree on one of them later (I1).

The average of a subgroup is quantised once more, without feedback: crowded rounds have at least 4 bits a value.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.context import Context
from swarm.averaging.commits.messages import Commit, Part, RoundProposal, Subgroup
from swarm.averaging.round.deadlines import RoundDeadlines
from swarm.averaging.round.invitations import Invitations
from swarm.averaging.round.reducer import PartReducer, contributors_of
from swarm.averaging.round.results import ResultCollector
from swarm.averaging.state import policy
from swarm.errors import NetworkError
from swarm.host.blobs import Blob
from swarm.network.wire.timeouts import wait_for

SUBGROUP_ATTEMPTS = 2
STEPS = 4
"""the steps of a subgroup have together as much time as a contribution to the round"""
OLDEST = 3
"""a peer that was at most this many versions behind, when it was last heard, is invited: it catches up"""
SUBGROUP_ANNOUNCE_S = 10.0


@dataclass(frozen=True)
class SubgroupContribution:
    """What a leader contributes to the round."""

    subgroup: Subgroup
    encoded: dict[int, Blob] = field(repr=False)
    """by part"""

    @property
    def tokens(self) -> int:
        return sum(self.subgroup.tokens.values())


class SubgroupLeader:
    """Averages one fragment within this peer's subgroup, in rounds that have more holders than places."""

    def __init__(self, context: Context, applier: Applier, reducer: PartReducer) -> None:
        self._context, self._fragment, self._me = context, applier.fragment, context.keypair.peer_id
        bits = policy.round_bits(context.run, 0, crowded=True)
        deadlines = RoundDeadlines(applier.layout.usual_bytes(bits))
        self.invitations = Invitations(
            context, deadlines, max_tokens=applier.max_claimed_tokens, is_stranger=applier.known.is_stranger
        )
        self.result_collector = ResultCollector(context, reducer)
        self._subgroup: RoundProposal | None = None
        """the proposal of its subgroup in the current round"""

    async def average_subgroup(
        self, proposal: RoundProposal, join: Callable[[RoundProposal], Awaitable[dict[str, Any]]]
    ) -> SubgroupContribution | None:
        """Average with holders that are not members of `proposal`. Returns None if there are none or if it fails.
        `join` takes this peer's own part in the subgroup."""
        loop = asyncio.get_running_loop()
        deadline, others = loop.time() + proposal.push_s, self._others(proposal)
        for _ in range(SUBGROUP_ATTEMPTS):
            if not others:
                break
            subgroup, failed = self._proposal(proposal, others), set[str]()
            self._subgroup = subgroup
            self.result_collector.begin(subgroup)
            with contextlib.suppress(asyncio.TimeoutError):
                average = await wait_for(self._attempt(subgroup, join, failed), deadline - loop.time())
                if average is not None:
                    return average
            if self._subgroup is not subgroup:
                break  # the round has ended, and another attempt would abort the subgroup of the next one
            self.give_up()
            others = [peer_id for peer_id in others if peer_id not in failed]
        return None

    def _others(self, proposal: RoundProposal) -> list[str]:
        """The holders without a place in the round that are assigned to this member."""
        if self._context.retention.max_rounds < 2:
            return []  # a subgroup takes the memory of a second round
        waiting = []
        for peer_id, status in self._context.directory.alive().items():
            tip = status.tip(self._fragment)
            level = tip is not None and 0 < proposal.version - tip.version <= OLDEST
            if level and peer_id not in proposal.members and not status.is_dormant:
                waiting.append(peer_id)
        return policy.select_subgroup(
            waiting, proposal.members, self._me, fragment=self._fragment, version=proposal.version
        )

    def _proposal(self, proposal: RoundProposal, others: list[str]) -> RoundProposal:
        statuses = self._context.directory.alive()
        reaches = {self._me: self._context.directory.reach} | {p: statuses[p].reach for p in others if p in statuses}
        members = [self._me, *others]
        reducers = [members.index(peer_id) for peer_id in policy.reachable_by_all(reaches)]
        parts = [
            Part(start=part.start, end=part.end, owner=reducers[index % len(reducers)])
            for index, part in enumerate(proposal.parts)
        ]
        return RoundProposal(
            fragment=proposal.fragment,
            version=proposal.version,
            base=proposal.base,
            members=members,
            parts=parts,
            nonce=self._context.nonce(),
            push_s=proposal.push_s / STEPS,
            bits=proposal.bits,
            crowded=True,
            party_of=proposal.opener,
            format=proposal.format,
        )

    async def _attempt(
        self, proposal: RoundProposal, join: Callable[[RoundProposal], Awaitable[dict[str, Any]]], failed: set[str]
    ) -> SubgroupContribution | None:
        """Adds to `failed` the peers that the next attempt should do without."""
        replies = await self.invitations.send(proposal, join)
        failed |= replies.failed
        contributors = contributors_of(replies.tokens)
        if not contributors or failed & {proposal.reducer_of(part) for part in proposal.parts}:
            return None
        results, contributors, lost = await self.result_collector.collect(proposal, contributors, all_spoke=not failed)
        failed |= lost
        encoded = {}
        for index, result in enumerate(results or []):
            await self._context.results.arrival(result.hash, timeout_s=proposal.push_s)
            data = self._context.results.get(result.hash)
            if data is None:
                return None
            encoded[index] = data
        tokens = {proposal.members[member]: count for member, count in contributors}
        return SubgroupContribution(Subgroup(opening=proposal.id, tokens=tokens), encoded) if encoded else None

    def give_up(self) -> None:
        """End the subgroup without a result. Its members are released and keep their drift."""
        if self._subgroup is not None:
            self._tell_subgroup("abort", {"fragment": self._fragment, "id": self._subgroup.id})
            self._subgroup = None

    def on_commit(self, commit: Commit) -> None:
        """Forward the round's commit to the subgroup."""
        if self._subgroup is not None:
            self._tell_subgroup("commit", {"commit": commit.document})
            self._subgroup = None

    def _tell_subgroup(self, method: str, header: dict[str, Any]) -> None:
        async def send(peer_id: str) -> None:
            with contextlib.suppress(NetworkError):  # it sees in a status how far the others are
                await self._context.notify(peer_id, method, header, b"", SUBGROUP_ANNOUNCE_S)

        for peer_id in self._subgroup.members[1:] if self._subgroup is not None else []:
            self._context.spawn(send(peer_id))
