"""Voting on a fragment's next version by its recent contributors.

A state names its recent contributors and their tokens (averaging/state/contributor_history.py). This peer applies a
commit only if its signers outweigh the live contributors that have not signed. So one key alone changes nothing, and
neither do many that have not trained. Absent peers have no vote, so any number of survivors can continue.

This peer and others abstain for `ABSTAIN_S` after they were asleep, alone, returning (averaging/company.py) or in
another history. The swarm may have advanced meanwhile, and then they follow it. Without that, two laptops that wake up
together would outvote the one that has trained all night.

A state with a roster (averaging/state/roster.py) names its voters. A commit that most of them have signed is valid
regardless of which peers are alive. One with fewer signatures is judged as above, and only by a peer that is linked to
the committee.

Two histories meet after a network partition. `view_of` describes them, and fork_choice.py chooses.

A peer that does not yet see all live peers can make a commit that they refuse. Their next commit normally turns this
into a short fork. If they have stopped training there is none, so the peer returns to their version and offers its
tokens again.
"""

import itertools
import math
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from swarm.averaging.commits import long_forks
from swarm.averaging.commits.fork_choice import Branch, ForkView, votes_of, weigh
from swarm.averaging.commits.history import CommitHistory, Reconciliation
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions import finality, staleness, standing
from swarm.averaging.state import policy, scaling
from swarm.averaging.state.contributor_history import recent_contributors
from swarm.averaging.state.control import Changes
from swarm.averaging.state.global_state import GlobalState, Manifest
from swarm.network.wire.records import Status, Tip

ABSTAIN_S = 30.0
ASLEEP_S = 3.0
"""A peer that did nothing for this long was asleep, or stopped"""
KEPT_CONFIRMED = 8
REFUSAL_S = 10.0
"""Voters that stay at an earlier version for this long have refused the commits since"""


class Voters:
    """Counts the votes on one fragment's commits and histories. Times are those of the event loop.

    `is_new_run`: this peer begins with the run's start, so it has missed nothing."""

    def __init__(self, context: RoundContext, fragment: int, *, is_new_run: bool) -> None:
        self._context = context
        self._fragment = fragment
        self._me = context.keypair.peer_id
        self._looked_at = -math.inf
        """This peer has not looked yet"""
        self._asleep_until = -math.inf if is_new_run else math.inf
        self._away_until = -math.inf
        """Until this time, it may have missed versions, because it was asleep, or alone, or in another history"""
        self.is_newcomer = True
        """Whether this peer has not taken part yet. It then follows those that it has joined
        (averaging/catch_up/tips.py)"""
        self.sees_committee = True
        """Whether this peer would have heard of each member of its roster's committee that is alive"""
        self.newest_committee: Collection[str] = ()
        """The committee of a newer version than this peer has, as a notice tells (averaging/seats/notices.py)"""
        self._confirmed: deque[str] = deque(maxlen=KEPT_CONFIRMED)
        """The digests at which most of the newest committee has stood. They move on while such a state is downloaded"""
        self._outvoted: tuple[str, str, float] = "", "", 0.0
        """(digest of this peer's state, digest of an earlier one, since when half the voters have stood there)"""

    def poll(self, now: float) -> None:
        """Notice that this peer has slept or is alone, so that it abstains. Called several times a second while this
        peer takes part and is awake."""
        is_first = self._looked_at == -math.inf
        was_asleep = self._asleep_until == math.inf if is_first else now - self._looked_at > ASLEEP_S
        self._looked_at = now
        if was_asleep:
            self._asleep_until = now + ABSTAIN_S
        is_alone = not any(map(self._follows_rounds, self._context.directory.alive().values()))
        if is_alone or self._context.is_returning:
            self._away_until = now + ABSTAIN_S

    def on_history_switched(self) -> None:
        """Abstain for a while, since this peer has just come from another history."""
        self._away_until = self._looked_at + ABSTAIN_S

    def abstain(self) -> None:
        """Abstain from now on. This peer only follows the fragment for a spare copy, so it must not count against a
        commit."""
        self._asleep_until = math.inf

    def abstains(self) -> bool:
        return self._looked_at < max(self._asleep_until, self._away_until)

    def _weights(self, contributions: Mapping[str, int]) -> dict[str, float]:
        """As in `standing.vote_weights`. Before anybody has contributed, those count through whom this peer has joined,
        or the peer that begins the run. Empty: it knows none of them, and all count alike."""
        return standing.vote_weights(self._context.run, contributions) or dict.fromkeys(self._context.trusted, 1.0)

    # -- one commit -------------------------------------------------------------------------------------------------

    def committee(self, state: GlobalState, holders: Iterable[str]) -> list[str]:
        """The holders whose missing signature counts against the version after `state`. If a round has no room for all
        recent contributors, they rotate, and the opener must invite those who are due."""
        weights = self._weights(recent_contributors(state.contributor_history, state.version))
        voters = [peer_id for peer_id in holders if peer_id in weights or not weights]
        return policy.select_members(
            voters, fragment=self._fragment, version=state.version + 1, most=policy.known_places()
        )

    def accept(self, state: GlobalState, supporters: Collection[str], *, is_half_enough: bool = False) -> bool:
        """Whether a version that leads on from `state`, where this peer is, has enough supporters."""
        if (roster := state.control.roster) is not None:
            if roster.is_majority(supporters):
                return True
            if not self.sees_committee or self._looked_at < self._asleep_until < math.inf:
                return False
        weights = self._weights(recent_contributors(state.contributor_history, state.version))
        others = {  # a peer that was caught is not invited, so its signature must not be needed
            peer_id: self._fragment in status.abstains
            for peer_id, status in self._holders().items()
            if peer_id not in supporters and not self._context.reputation.is_caught(peer_id)
        }
        if self._me not in supporters:
            others[self._me] = self.abstains()
        known = [peer_id for peer_id in {*others, *supporters} if peer_id in weights or not weights]
        if len(known) > policy.known_places():
            committee = self.committee(state, known)
            others = {peer_id: abstains for peer_id, abstains in others.items() if peer_id in committee}
        for_it = weigh(weights, supporters)
        against = weigh(weights, [peer_id for peer_id, abstains in others.items() if not abstains])
        if for_it:
            return for_it > against or (is_half_enough and for_it == against)
        if not self._context.run.is_private:  # invited peers may have trained on while all voters were away
            if weigh(weights, others):
                return False  # it comes from strangers, while some that have trained are here
            if self._me in others:
                others[self._me] = self._looked_at < self._asleep_until  # who begins a run alone has missed nothing
        if against or not supporters:
            return False
        margin = len(set(supporters)) - sum(not abstains for abstains in others.values())
        return margin > 0 or (is_half_enough and margin == 0)

    def prefers(self, before: GlobalState, mine: CandidateCommit, other: CandidateCommit) -> bool:
        """Whether the `other` of two commits that both lead on from `before` counts. Without its digest, which takes
        its results to compute: whether it may count."""
        weights = self._weights(recent_contributors(before.contributor_history, before.version))
        if weights and not weigh(weights, other.signers):
            return False
        # More votes count first, then more tokens, then the lower digest. An empty digest is the lowest.
        theirs = votes_of(weights, other.signers)
        ours = votes_of(weights, mine.signers)
        return (theirs, other.tokens, mine.digest) > (ours, mine.tokens, other.digest)

    # -- two histories ----------------------------------------------------------------------------------------------

    def view_of(self, own: CommitHistory, state: GlobalState, other: Manifest, found: Reconciliation) -> ForkView:
        """What this peer, which is at `state`, sees of the history that leads to `other`. `found`: how they are
        related."""
        run = self._context.run
        is_ancestor = own.includes(other.version, other.digest)
        common = other.version if is_ancestor else found.common
        there = self.standing_at({other.digest})
        if 2 * len(there.intersection(self.newest_committee)) > len(self.newest_committee):
            self._confirmed.append(other.digest)  # while this peer stood by, all whom it knew may have been replaced
        here = self._standing_at({state.digest})
        if common is None:
            voters, theirs = {}, there
            ours = {peer_id for peer_id, status in here.items() if self._fragment not in status.abstains}
        else:
            signers = {peer_id for commit in found.commits for peer_id in commit.signers} - found.unattested
            voters = own.contributors_at(common)
            theirs = there | signers
            versions = range(common + 1, min(state.version, common + long_forks.SHORT_FORK_VERSIONS) + 1)
            ours = {self._me, *here}.union(*(commit.signers for number in versions if (commit := own.commit(number))))
        is_rebuilt = common is None and state.tokens > 0 and not state.contributor_history
        # A returning peer has trained nothing yet, so it chooses as it would have if that peer had been there first.
        is_joining = self.is_newcomer or (self._context.is_returning and found.is_vouched_for)
        changes = self._context.amendments.newest_changes([state])
        return ForkView(
            own=self._branch(Manifest.of(state), changes, ours),
            other=self._branch(other, changes, theirs),
            common=common,
            sides=self._sides(own, state, other, found),
            weights=self._weights(voters),
            remembers_voters=bool(voters) or not common,
            has_votes=not (is_joining or is_rebuilt),
            is_invite_only=run.is_private,
            is_owner_there=run.access is not None and run.access.owner in there,
            is_final=finality.is_final(run, state, self._context.amendments.newest),
            fresh_tokens=staleness.max_fresh_tokens(run),
            is_outvoted=is_ancestor and self.is_outvoted_at(own, state, other.tip),
            is_confirmed=other.digest in self._confirmed,
            has_half_of_votes=common == state.version and self.accept(state, theirs, is_half_enough=True),
        )

    def _branch(self, state: Manifest, changes: Changes, supporters: set[str]) -> Branch:
        """`changes`: the newest that the owner is known to have signed. A manifest can claim any rollback."""
        run = self._context.run
        total = finality.total_tokens(self._context.run, changes)
        last = scaling.last_contributions(state.contributor_history)
        rollback = min(state.control.changes.rollback_number, changes.rollback_number)
        rollback_tokens = state.control.rollback_tokens if rollback else 0
        return Branch(
            state.version,
            state.tokens,
            state.digest,
            rollback,
            rollback_tokens,
            is_finished=rollback_tokens < total <= state.tokens and rollback == changes.rollback_number,
            finisher=(run.access is not None and run.access.owner in last, max(last, default="")),
            supporters=supporters,
        )

    def is_outvoted_at(self, own: CommitHistory, state: GlobalState, tip: Tip) -> bool:
        """Whether half the voters have ended their training at `tip`, a recent earlier version of this peer's history.
        Signers of the commits since count for these commits, because they may still be fetching the results."""
        if not 0 < state.version - tip.version <= long_forks.SHORT_FORK_VERSIONS:
            return False
        there = {
            peer_id
            for peer_id, status in self._standing_at({tip.digest}).items()
            if status.leaving and self._fragment not in status.abstains
        }
        commits = own.since(tip.version, limit=long_forks.SHORT_FORK_VERSIONS)
        if not there or len(commits) < state.version - tip.version:
            return False
        ours = self.standing_at({state.digest}).union({self._me}, *(commit.signers for commit in commits))
        weights = self._weights(own.contributors_at(tip.version))
        against = weigh(weights, there - ours)
        if not against or against < weigh(weights, ours):  # as in `accept`, a tie refuses a commit
            return False
        if self._outvoted[:2] != (state.digest, tip.digest) or self._outvoted[2] == -math.inf:  # before the first poll
            self._outvoted = state.digest, tip.digest, self._looked_at
        return self._looked_at - self._outvoted[2] >= REFUSAL_S

    def _sides(self, own: CommitHistory, state: GlobalState, tip: Manifest, found: Reconciliation) -> long_forks.Sides:
        holders = self._holders()
        common = found.common or 0
        there = self.standing_at({tip.digest, *(commit.proposal.base for commit in found.commits[1:])})
        here = {
            peer_id
            for peer_id, status in holders.items()
            if (at := status.tip(self._fragment)) and at.version > common and own.includes(at.version, at.digest)
        }
        if not there and not here and found.commits:
            # Rounds can be faster than the comparison, so that all have moved on from `tip`. Signers are weaker
            # evidence than statuses, so they count only for a peer that is alone in its history.
            there = {
                peer_id
                for peer_id in holders.keys() & found.commits[-1].signers - found.unattested
                if (at := holders[peer_id].tip(self._fragment)) and at.version > tip.version
            }
        abstaining = {peer_id for peer_id, status in holders.items() if self._fragment in status.abstains}
        run = self._context.run
        trained = long_forks.trained_with(run, state, found.commits, self._me).union(self._context.colleagues)
        sides = long_forks.Sides(
            here={self._me, *itertools.filterfalse(self._context.reputation.is_caught, here)},
            there=there,
            worked_here={entry.peer_id for entry in state.contributor_history if entry.version > common},
            known=there if run.is_private else there & {*trained, *self._context.trusted},
            abstaining=abstaining | ({self._me} if self.abstains() else set()),
        )
        idle = long_forks.idle_keys(run, state, found, {*sides.here, *sides.worked_here, *there} - {self._me})
        return sides.without(idle)

    # -- who is where -----------------------------------------------------------------------------------------------

    def standing_at(self, digests: Collection[str]) -> set[str]:
        """The living peers whose newest version is one of these."""
        return set(self._standing_at(digests))

    def _standing_at(self, digests: Collection[str]) -> dict[str, Status]:
        return {
            peer_id: status
            for peer_id, status in self._holders().items()
            if (tip := status.tip(self._fragment)) is not None and tip.digest in digests
        }

    def _holders(self) -> dict[str, Status]:
        alive = self._context.directory.alive()
        return {peer_id: status for peer_id, status in alive.items() if self._follows_rounds(status)}

    def _follows_rounds(self, status: Status) -> bool:
        return status.tip(self._fragment) is not None and not status.is_dormant


@dataclass(frozen=True)
class CandidateCommit:
    """A commit, and who has signed it."""

    signers: Collection[str]
    tokens: int
    digest: str
