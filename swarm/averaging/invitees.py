"""Chooses whom a round invites, and which of them may open it.

Only holders of the fragment are invited. If it has a roster, only its peers and some guests are.
"""

import functools
from collections.abc import Mapping

from swarm.averaging.context import RoundContext
from swarm.averaging.follow import CommitFollower
from swarm.averaging.fragment import FragmentAverager
from swarm.averaging.held import HeldFragments
from swarm.averaging.round import admission
from swarm.averaging.state import policy
from swarm.network.wire.records import Status


class Invitees:
    """Chooses the members of rounds from the statuses of the live peers. It runs on the network's event loop."""

    def __init__(self, context: RoundContext, fragments: HeldFragments, follower: CommitFollower) -> None:
        self._context = context
        self._fragments = fragments
        self._follower = follower
        self._me = context.keypair.peer_id

    def holders(self, fragment: FragmentAverager, statuses: Mapping[str, Status]) -> tuple[list[str], list[str]]:
        """Return the live holders of a fragment: first those at this peer's version, and then those at another.

        A leaving peer counts while it has pending tokens. If this peer is leaving too it always counts: two peers that
        stop training at the same moment do not know of each other's drift, and each would commit the next version
        alone.

        Those at another version are invited as well. A peer that is behind catches up at that moment; where rounds are
        quicker than heartbeats, it would otherwise never do. A peer that is ahead stops a round that would fork the
        history. Peers whose work was wrong are not invited."""
        alive = [peer_id for peer_id, status in statuses.items() if self._takes_part(fragment.index, peer_id, status)]
        state = fragment.ledger.state
        if self.follows_roster(fragment, statuses):
            invited = admission.invitees(self._context, state, alive, statuses)
            alive = [peer_id for peer_id in alive if peer_id in invited]
        level = fragment.progress.peers_at(state.digest, alive)
        others = [peer_id for peer_id in alive if peer_id not in level]
        others = [peer_id for peer_id in others if not self._follower.is_excluded(fragment, peer_id)]
        return level, [peer_id for peer_id in others if self._is_worth_inviting(fragment, statuses[peer_id], level)]

    def _takes_part(self, index: int, peer_id: str, status: Status) -> bool:
        if status.tip(index) is None or status.is_dormant or self._context.reputation.is_caught(peer_id):
            return False
        has_pending_tokens = any(status.pending[index : index + 1])
        return not status.leaving or self._fragments.is_leaving or has_pending_tokens

    def _is_worth_inviting(self, fragment: FragmentAverager, status: Status, level: list[str]) -> bool:
        """Return whether to invite a holder that lacks this peer's state. `level` are those that have it."""
        state = fragment.ledger.state
        tip = status.held()[fragment.index]
        if (tip.version, tip.tokens) == (state.version, state.tokens):
            # The same commit has given it another digest. It must repair itself, and has no veto against a majority.
            return not level or not fragment.applier.voters.accept(state, [self._me, *level])
        # It could not fetch several results in time, and those of this round would be sent to it in vain.
        return not (self._context.queue.is_line_limited and tip.version < state.version - 1)

    def follows_roster(self, fragment: FragmentAverager, statuses: Mapping[str, Status]) -> bool:
        """Return whether the fragment has a roster in force. It has none if its whole committee is gone (I5)."""
        roster = fragment.ledger.state.control.roster
        committee = roster.committee if roster is not None else []
        return self._me in committee or bool(admission.awake(committee, statuses))

    def leaders(self, holders: list[str], statuses: Mapping[str, Status]) -> list[str]:
        """Return the peers, including this one, that all others can reach and that may therefore open rounds and reduce
        parts."""
        directory = self._context.directory
        reaches = {self._me: directory.reach} | {peer_id: statuses[peer_id].reach for peer_id in holders}
        return policy.reachable_by_all(reaches, others_outbound=directory.heard_of_outbound())

    def opening_order(self, fragment: FragmentAverager, leaders: list[str]) -> list[str]:
        """Return the order in which these peers may open the next round. Known contributors come first, so that many
        idle strangers cannot delay a round. Among them, stragglers come last."""
        order = admission.opener_order(fragment.ledger.state, leaders)
        stragglers = fragment.rounds.member.stragglers.among(leaders)
        order.sort(key=lambda peer_id: peer_id in stragglers)
        if fragment.ledger.state.control.roster is None:
            order.sort(key=lambda peer_id: not fragment.applier.known.may_lead(peer_id))  # stable: by rank among each
        return order

    def select_members(self, fragment: FragmentAverager, holders: list[str]) -> list[str]:
        """Return the holders to invite, which are all of them if the round has room.

        Otherwise they are the voters, further recent contributors, and some others. The opener takes one of the places
        for recent contributors."""
        room = policy.MAX_MEMBERS - 1
        voters = self._voters_among(fragment, holders, room)[:room]
        rest = [peer_id for peer_id in holders if peer_id not in voters]
        known = [peer_id for peer_id in rest if peer_id in fragment.applier.known]
        unknown = [peer_id for peer_id in rest if peer_id not in known]

        leaving = [peer_id for peer_id in holders if fragment.progress.any_leaving([peer_id])]
        version = fragment.ledger.state.version + 1
        select = functools.partial(policy.select_members, first=leaving, fragment=fragment.index, version=version)
        known_places = max(policy.known_places() - 1, room - len(unknown))
        chosen = voters + select(known, most=max(0, known_places - len(voters)))
        return chosen + select(unknown, most=room - len(chosen))

    def _voters_among(self, fragment: FragmentAverager, holders: list[str], room: int) -> list[str]:
        """Return the holders whose votes the round needs. Without a roster, that matters only if not all have room."""
        state = fragment.ledger.state
        if state.control.roster is not None:
            return [peer_id for peer_id in state.control.roster.peers if peer_id in holders]
        if len(holders) <= room:
            return []
        committee = fragment.applier.voters.committee(state, [self._me, *holders])
        return [peer_id for peer_id in committee if peer_id != self._me]
