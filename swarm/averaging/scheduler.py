"""Finds the rounds that are due, and opens them as decisions/opening.py decides. invitees.py chooses their members.

A round of a fragment is due when its holders have trained enough tokens, or have waited long enough, or when one of
them leaves. Statuses report each holder's version and pending tokens. If the fragment has a roster, a pause follows
each commit.
"""

import asyncio
import logging
import math
import statistics
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from swarm.averaging.commits.messages import Commit
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions import staleness
from swarm.averaging.decisions.opening import FEWEST_RESTED_ROUNDS, OpeningDecision, OpeningView, decide
from swarm.averaging.follow import CommitFollower
from swarm.averaging.fragment import FragmentAverager, Lifecycle
from swarm.averaging.gate import Reason
from swarm.averaging.held import HeldFragments
from swarm.averaging.invitees import Invitees
from swarm.averaging.lead import OVERDUE_TEXT, LeadLimit
from swarm.averaging.methods import method_of
from swarm.averaging.seats.standby import Standby
from swarm.averaging.state import policy
from swarm.averaging.status_waits import StatusWaits
from swarm.errors import NetworkError, StateError
from swarm.network.discovery.peer_table import ALIVE_S
from swarm.network.wire.records import Status

TICK_S = 0.2
DORMANT_TICK_S = 1.0
OPENING_RETRY_S = 0.5
"""A failed proposal is retried after this delay."""
RECONNECT_S = 20.0
"""A peer that wakes up alone waits this long for the other holders, since a round of its own would fork the history."""
DOWNLOAD_STRETCH = 1.5
"""Rounds are this much longer while a friend catches up, since each takes its donors' lines and must be replayed."""
LONE_SLOWDOWN = 10.0
"""A peer that keeps step estimates the time since a round from its tokens. The clock counts only if training is this
many times slower, which still bounds the work that a crash can lose."""
TIMED_ROUNDS = 16
"""The time of this many rounds is remembered."""

log = logging.getLogger(__name__)


class _DueRound(NamedTuple):
    holders: list[str]
    """These are at this peer's version."""
    others: list[str]
    """These holders are at another version, and are invited too."""
    min_tokens: int = 0
    """With fewer tokens, the round is aborted."""


@dataclass
class _Schedule:
    """What the scheduler keeps of one fragment. Times are those of the event loop."""

    lead: LeadLimit
    last_commit_at: float
    due_since: float | None = None
    """It is None while no round is due."""
    retry_at: float = 0.0
    """After a round that has failed, this peer may open the next one at this time."""
    recent_round_s: deque[float] = field(default_factory=lambda: deque(maxlen=TIMED_ROUNDS))
    """These are the durations of the last rounds that this peer has opened."""
    opened_at: float = -math.inf
    spares_line: bool = False
    """Whether the next round can wait, so that rounds use only their share of the uplinks."""


class RoundScheduler:
    """Opens the rounds that are due, and holds the gate while they are overdue. It runs on the network's event loop."""

    def __init__(
        self,
        context: RoundContext,
        fragments: HeldFragments,
        follower: CommitFollower,
        standby: Standby,
        waits: StatusWaits,
    ) -> None:
        self._context = context
        self._fragments = fragments
        self._follower = follower
        self._standby = standby
        self._waits = waits
        self.invitees = Invitees(context, fragments, follower)
        self._lockstep = context.run.averaging.method.is_lockstep
        self._schedules: WeakKeyDictionary[FragmentAverager, _Schedule] = WeakKeyDictionary()
        self._woke_at = -math.inf
        self._ready: list[int] | None = None
        """These fragments could open a round in this tick. They are found only once a queued one has asked."""

    async def tick_forever(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            statuses = self.tick()
            tick_s = DORMANT_TICK_S if self._standby.is_dormant() else TICK_S
            ticked_at = loop.time()
            upload_rate = self._context.upload_meter.bytes_per_s
            await asyncio.sleep(TICK_S / 20 if self._lockstep else tick_s)
            if statuses and loop.time() - ticked_at > ALIVE_S:
                self._woke_at = loop.time()
                self._context.upload_meter.on_wake(upload_rate)

    def tick(self) -> Mapping[str, Status]:
        """Open the rounds that are due. Returns the statuses of the live peers."""
        loop = asyncio.get_running_loop()
        self._standby.tick(loop.time())
        statuses = self._context.directory.alive()
        is_stalled = False
        self._ready = None
        for fragment in list(self._fragments.values()):
            try:
                fragment.poll(loop.time(), has_peers=bool(statuses), is_ending=self._is_ending(fragment))
                if fragment.applier.is_final():
                    self._discard_surplus(fragment)
                else:
                    self._maybe_open(fragment, statuses, loop.time())
                    is_stalled |= self._is_too_far_ahead(fragment, statuses, loop.time())
            except Exception:  # a bug of ours in one round must not end all rounds
                log.exception("fragment %d: cannot decide whether to open a round", fragment.index)
        self._context.gate.hold_if(is_stalled, Reason.OVERDUE_ROUND, OVERDUE_TEXT)
        self._waits.update_gate(statuses)
        return statuses

    def on_status(self, peer_id: str, status: Status) -> None:
        """Handle a status from another peer."""
        for fragment in list(self._fragments.values()):
            self._heard(fragment, peer_id, status)

    def begin(self, fragment: FragmentAverager) -> None:
        """Start taking part in the rounds of a fragment."""
        fragment.applier.voters.is_newcomer = False
        self._schedule(fragment).last_commit_at = asyncio.get_running_loop().time()
        for peer_id, status in self._context.directory.alive().items():
            self._heard(fragment, peer_id, status)

    def schedule_next_round(self, fragment: FragmentAverager, commit: Commit, now: float) -> None:
        schedule = self._schedule(fragment)
        schedule.last_commit_at = now
        schedule.due_since = None
        fragment.progress.deduct_contributions(commit, fragment.ledger.state.digest, now=now)
        self._context.queue.requeue(fragment.index, began_at=now - fragment.rounds.last_round_s)
        proposal = commit.proposal
        has_passed = fragment.rounds.member.uplinks.passed_version == proposal.version
        # where peers rotate, it is normal to be left out
        if self._me in commit.contributions or has_passed or proposal.crowded or proposal.has_roster:
            schedule.lead.record_interval(now, was_alone=len(proposal.members) == 1)

    def trained_tokens(self, fragment: FragmentAverager, statuses: Mapping[str, Status]) -> int:
        """Tokens in the commits of a fragment, and by estimate in the drifts of its holders."""
        state = fragment.ledger.state
        progress = fragment.progress
        pending = self._pending(fragment, progress.peers_at(state.digest, statuses), asyncio.get_running_loop().time())
        return state.tokens + int(method_of(fragment.applier.run).pace.pending_progress(pending))

    def first_openers(self) -> set[str]:
        """Return the peers that are first in line to open the next round of each fragment."""
        openers = set()
        statuses = self._context.directory.alive()
        for fragment in [fragment for fragment in self._fragments.values() if fragment.lifecycle.takes_part]:
            peers, _ = self.invitees.holders(fragment, statuses)
            openers.add(self.invitees.opening_order(fragment, self.invitees.leaders(peers, statuses))[0])
        return openers

    @property
    def _me(self) -> str:
        return self._context.keypair.peer_id

    def _schedule(self, fragment: FragmentAverager) -> _Schedule:
        schedule = self._schedules.get(fragment)
        if schedule is None:
            now = asyncio.get_running_loop().time()
            # all fragments share the line, and a peer sends both contributions and results
            num_bytes = 2 * len(self._fragments) * fragment.rounds.opener.deadlines.contribution_bytes
            lead = LeadLimit(policy.deadline_s([], bytes_each=num_bytes), now)
            schedule = self._schedules[fragment] = _Schedule(lead, now)
        return schedule

    def _is_too_far_ahead(self, fragment: FragmentAverager, statuses: Mapping[str, Status], now: float) -> bool:
        averaging = self._context.run.averaging
        lead = self._schedule(fragment).lead
        rounds = fragment.ledger.pending_tokens / averaging.tokens_per_round
        if not rounds:
            lead.restart(now)
        if not averaging.pace.follows_peers:  # a round has the tokens of all contributors together
            rounds *= max(1, len(fragment.ledger.state.contributor_history))
        if not lead.is_exceeded(rounds, now):
            return False
        # a pause before the round is due would never end
        holders, others = self.invitees.holders(fragment, statuses)
        return bool(holders or others) and self._due_by_tokens(fragment, holders, others, now) is not None

    def _heard(self, fragment: FragmentAverager, peer_id: str, status: Status) -> None:
        if not len(status.tips) == len(status.pending) == self._context.run.fragments:
            return
        tip = status.tips[fragment.index]
        progress = fragment.progress
        if tip is None:
            progress.forget(peer_id)
            spare = status.spare(fragment.index)
            if spare is not None and spare.tokens > fragment.ledger.state.tokens and not self._standby.is_dormant():
                self._follower.on_tip(fragment, peer_id, spare)  # its newest holders are gone
            return
        now = asyncio.get_running_loop().time()
        progress.on_status(
            peer_id,
            version=tip.version,
            digest=tip.digest,
            pending=status.pending[fragment.index],
            tokens_per_s=0.0 if self._lockstep else _fragment_speed(status),
            leaving=status.leaving or fragment.index in status.dropping,
            now=now,
        )
        if not self._standby.is_dormant() and fragment.roster_watch.is_worth_following(status, tip, now):
            self._follower.on_tip(fragment, peer_id, tip)

    def _discard_surplus(self, fragment: FragmentAverager) -> None:
        """A final fragment is still trained until the others are final too. Its working weights return to the global
        ones in place of each round, so that the others are trained to fit those."""
        self._schedule(fragment).due_since = None
        at_once = self._lockstep or self._is_ending(fragment)
        if fragment.ledger.pending_tokens >= (1 if at_once else self._context.run.averaging.tokens_per_round):
            fragment.applier.discard_surplus()

    def _maybe_open(self, fragment: FragmentAverager, statuses: Mapping[str, Status], now: float) -> None:
        state = fragment.ledger.state
        schedule = self._schedule(fragment)
        schedule.spares_line = self._can_spare_line(fragment, statuses)
        is_queued = schedule.spares_line or self._lacks_memory or self._waits_for_line(fragment)
        crowd_factor = policy.crowd_factor(len(state.contributor_history) or len(statuses) + 1)
        is_crowd = crowd_factor > 1 or state.control.roster is not None
        if self._is_busy(fragment, now):
            # The order of openers begins again, or all peers whose time has come would open at once afterwards.
            if is_queued or (is_crowd and fragment.rounds.is_in_round()):
                schedule.due_since = None
            return
        due = self._due_round(fragment, statuses, now)
        if due is None or (is_queued and self._head(statuses, now) != fragment.index):
            schedule.due_since = None
            return
        if schedule.due_since is None:
            schedule.due_since = now
        leaders = self.invitees.leaders(due.holders, statuses)
        view = OpeningView(
            due_s=now - schedule.due_since,
            place=self.invitees.opening_order(fragment, leaders).index(self._me) if self._me in leaders else None,
            is_queued=is_queued,
            crowd_factor=crowd_factor,
            usual_round_s=statistics.median(schedule.recent_round_s or [1.0]),
            is_own_line_busy=self._context.delays.is_own_line_busy(due.holders),
            awaits_invitation=self._awaits_invitation(fragment, leaders),
            may_follow_rollback=self.may_follow_rollback(fragment),
            has_just_failed=now < schedule.retry_at,
        )
        if decide(view) is not OpeningDecision.OPEN:
            return
        fragment.rounds.is_opening = True
        schedule.opened_at = now
        if is_crowd:
            schedule.due_since = None  # the round may fail before the next tick
        directory = self._context.directory
        linked = [p for p in leaders if directory.maddrs(p) and self._context.unlinked.may_reduce(p, now)]
        able = fragment.applier.known.proven(linked)
        self._context.spawn(self._open(fragment, due, [p for p in leaders if p == self._me or p in able]))

    def _due_round(self, fragment: FragmentAverager, statuses: Mapping[str, Status], now: float) -> _DueRound | None:
        holders, others = self.invitees.holders(fragment, statuses)
        is_reconnecting = not holders and now - self._woke_at < RECONNECT_S and not self._is_ending(fragment)
        if is_reconnecting or not self._may_open(fragment, statuses, now):
            return None
        return self._due_by_tokens(fragment, holders, others, now)

    def _head(self, statuses: Mapping[str, Status], now: float) -> int | None:
        """Return the queued fragment that may open its round now, if any."""
        opening = [fragment for fragment in self._fragments.values() if fragment.rounds.is_opening]
        if any(now - self._schedule(fragment).opened_at < TICK_S for fragment in opening):
            return None  # its transfer has not been counted yet
        if self._ready is None:
            self._ready = [
                index
                for index, fragment in self._fragments.items()
                if not self._is_busy(fragment, now)
                and not fragment.applier.is_final()
                and self._due_round(fragment, statuses, now) is not None
            ]
        return self._context.queue.head(self._ready, now)

    @property
    def _lacks_memory(self) -> bool:
        """Whether this peer cannot be in a round of each of its fragments at once."""
        return self._context.retention.max_rounds < len(self._fragments) and not self._lockstep

    def _awaits_invitation(self, fragment: FragmentAverager, leaders: list[str]) -> bool:
        """Return whether this peer has just arrived among others whose rounds take long. It does not know their queue,
        so its proposals would be refused, and each costs a copy of the drift."""
        uplinks = fragment.rounds.member.uplinks
        if self._is_ending(fragment) or not uplinks.rates(leaders):
            return False
        arrived = uplinks.arrived(leaders)
        others = [peer_id for peer_id in leaders if peer_id not in arrived]
        return self._me in arrived and any(map(self._context.run.trusts, others))

    def _is_busy(self, fragment: FragmentAverager, now: float) -> bool:
        """Return whether this peer cannot open a round of the fragment now, even if one is due."""
        if fragment.rounds.is_in_round() or self._follower.is_switching_history(fragment):
            return True
        spares_line = self._schedule(fragment).spares_line
        if spares_line or self._waits_for_line(fragment):
            version = fragment.ledger.state.version + 1
            if now < self._context.queue.free_at(fragment.index, version, spares_line=spares_line):
                return True
        has_room = self._fragments.has_room_for(fragment.index)
        return not has_room or not fragment.lifecycle.takes_part or self._context.directory.is_confirming_loss()

    def _waits_for_line(self, fragment: FragmentAverager) -> bool:
        """Return whether the next round waits for the bytes of other fragments, even if it cannot spare the line."""
        staggers_rounds = self._context.run.averaging.method.staggers_rounds
        return staggers_rounds and self._context.queue.is_line_limited and not self._is_ending(fragment)

    def _can_spare_line(self, fragment: FragmentAverager, statuses: Mapping[str, Status]) -> bool:
        """Return whether the next round can wait for the line. A peer that leaves cannot, nor can a run with few
        rounds."""
        if not self._context.queue.is_line_limited or self._is_ending(fragment):
            return False
        if fragment.progress.any_leaving(statuses):
            return False
        total = fragment.applier.run.train.total_tokens
        trained = self.trained_tokens(fragment, statuses)
        return trained < min(total, fragment.ledger.state.tokens + total / FEWEST_RESTED_ROUNDS)

    def may_follow_rollback(self, fragment: FragmentAverager) -> bool:
        """Return whether this peer's state lacks the owner's newest rollback, and a holder in another history may have
        it. Following that holder is better than a second rollback, after which discarded tokens would count."""
        applier = fragment.applier
        return fragment.ledger.state.control.is_rolled_back_by(self._context.amendments.newest) and any(
            (tip := status.tip(fragment.index)) is not None
            and not applier.history.includes(tip.version, tip.digest)
            and (peer_id in applier.known or self._context.run.trusts(peer_id))
            for peer_id, status in self._context.directory.alive().items()
        )

    def _may_open(self, fragment: FragmentAverager, statuses: Mapping[str, Status], now: float) -> bool:
        """What seats and latecomers require of an opener. The last rounds of a run need no pause, since peers
        wait for them to leave."""
        state = fragment.ledger.state
        if self._context.is_returning:  # a round would fork a history that this peer does not know
            return False
        if self._standby.is_dormant() or fragment.roster_watch.is_overtaken(now):
            return False
        if self._would_outrun_latecomer(fragment, statuses) or self._waits_for_reunion(fragment, statuses):
            return False
        if state.control.roster is None:
            return not self._waits_for_earlier_roster(fragment, statuses, now)
        is_over = state.control.changes.is_stopped or state.tokens >= fragment.applier.run.train.total_tokens
        if now - self._schedule(fragment).last_commit_at < fragment.rounds.rest_s() and not is_over:
            return False
        if self.invitees.follows_roster(fragment, statuses):
            return self._me in state.control.roster.committee
        return self._standby.duty == "training"

    def _waits_for_earlier_roster(self, fragment: FragmentAverager, statuses: Mapping[str, Status], now: float) -> bool:
        """Return whether an earlier fragment is about to draw its first roster. This one should seat the same peers,
        since a peer trains all of its fragments or none."""
        run = self._context.run
        index = fragment.index
        if len(statuses) < run.averaging.seats or run.averaging.method.is_exact:
            return False
        if now - self._schedule(fragment).last_commit_at >= 2 * run.averaging.max_round_s:
            return False
        return any(
            other.index < index
            and other.ledger.state.control.roster is None
            and (other.rounds.is_in_round() or self._schedule(other).due_since is not None)
            for other in self._fragments.values()
        )

    def _due_by_tokens(
        self, fragment: FragmentAverager, holders: list[str], others: list[str], now: float
    ) -> _DueRound | None:
        """Return the round that the holders' tokens call for, if any. Only the step of a `sync` run needs its whole
        batch."""
        if not self._lockstep:
            return _DueRound(holders, others) if self._is_local_round_due(fragment, holders, now) else None
        state = fragment.ledger.state
        pending = self._pending(fragment, holders, now)
        if sum(pending) <= 0:
            return None
        if (self._all_are_whole() and min(pending) > 0) or self._cannot_wait(fragment, holders, now):
            return _DueRound(holders, others)
        place = {"fragment": fragment.index, "version": state.version, "tokens": state.tokens}
        target = policy.target_tokens(fragment.applier.run, **place, staggered=False)
        if sum(pending) < target:
            return None
        if self._all_are_whole():
            return _DueRound(holders, others)
        return _DueRound(holders, others, min_tokens=target)

    def _is_local_round_due(self, fragment: FragmentAverager, holders: list[str], now: float) -> bool:
        state = fragment.ledger.state
        run = fragment.applier.run
        amendment = self._context.amendments.next_for(state)
        if state.control.is_rolled_back_by(amendment):
            return True  # even without tokens, since diverged weights yield none
        # tokens that the round will not take would make one round due after the other
        left_out = fragment.rounds.member.stragglers.dispensable([self._me, *holders])
        awaited = [peer_id for peer_id in holders if peer_id not in left_out]
        pending = self._pending(fragment, awaited, now)
        if sum(pending) <= 0:
            return False
        if amendment or self._cannot_wait(fragment, holders, now):
            return True
        members = [self._me, *awaited]
        uplinks = fragment.rounds.member.uplinks
        trainers = [
            peer_id for peer_id, tokens in zip(members, pending, strict=True) if tokens >= run.train.step_tokens
        ]
        if self._schedule(fragment).spares_line and any(map(run.trusts, uplinks.arrived(trainers))):
            return True  # rounds may be many minutes apart, and a friend who arrives should see its work count
        if passing := uplinks.passing(members):
            pending = [tokens for peer_id, tokens in zip(members, pending, strict=True) if peer_id not in passing]
        if self._schedule(fragment).spares_line and self._follower.serves_friend(fragment):
            pending = [tokens / DOWNLOAD_STRETCH for tokens in pending]
        place = {"fragment": fragment.index, "version": state.version, "tokens": state.tokens}
        return method_of(run).pace.is_round_due(pending, **place)

    def _pending(self, fragment: FragmentAverager, holders: list[str], now: float) -> list[float]:
        """Return the uncommitted tokens of this peer, and by estimate of each other holder."""
        return [fragment.ledger.pending_tokens, *fragment.progress.pending(holders, now=now).values()]

    def _cannot_wait(self, fragment: FragmentAverager, holders: list[str], now: float) -> bool:
        """Return whether the round is overdue, or a peer with tokens is leaving."""
        schedule = self._schedule(fragment)
        waited_s = now - schedule.last_commit_at
        if self._context.queue.is_line_limited:  # or a slow member's upload would postpone the next round too
            waited_s += fragment.rounds.last_round_s
        if self._context.keeps_step():
            waited_s = max(fragment.ledger.pending_tokens * self._context.lone_token_s, waited_s / LONE_SLOWDOWN)
        is_overdue = waited_s >= self._context.run.averaging.max_round_s
        if not holders and waited_s < self._context.states.shortest_lone_round_s:
            is_overdue = False
        i_leave = self._is_ending(fragment) and fragment.ledger.pending_tokens > 0
        return is_overdue or i_leave or fragment.progress.any_leaving(holders)

    def _is_ending(self, fragment: FragmentAverager) -> bool:
        """Return whether this peer has stopped training the fragment."""
        return self._fragments.is_leaving or fragment.lifecycle is Lifecycle.LEAVING

    def _would_outrun_latecomer(self, fragment: FragmentAverager, statuses: Mapping[str, Status]) -> bool:
        if not self._follower.delays_lone_round(fragment, len(self._fragments)) or self._is_ending(fragment):
            return False
        holders, _ = self.invitees.holders(fragment, statuses)
        return not holders and self._context.amendments.next_for(fragment.ledger.state) is None

    def _waits_for_reunion(self, fragment: FragmentAverager, statuses: Mapping[str, Status]) -> bool:
        """A peer that has lost all others gains nothing from a commit, which would fork the history. So it keeps its
        work in the drift for as long as that could still be added to theirs."""
        applier = fragment.applier
        state = fragment.ledger.state
        if statuses or self._lockstep or self._is_ending(fragment) or self._context.amendments.next_for(state):
            return False
        remaining = applier.run.train.total_tokens - state.tokens
        limit = min(staleness.max_fresh_tokens(applier.run), applier.max_claimed_tokens, remaining / 2)
        is_fresh = fragment.ledger.pending_tokens < limit
        return is_fresh and fragment.is_cut_off({self._me}, applier.history.commit(state.version))

    def _all_are_whole(self) -> bool:
        """Return whether every peer holds all fragments. Only then does a peer's first status after a `sync` step count
        all of its tokens."""
        return len(self._fragments) == self._context.run.fragments and not any(
            None in status.tips for status in self._context.directory.alive().values()
        )

    async def _open(self, fragment: FragmentAverager, due: _DueRound, reducers: list[str]) -> None:
        schedule = self._schedule(fragment)
        began = asyncio.get_running_loop().time()
        members = [*due.holders, *due.others]
        commit = None
        try:
            invited = self.invitees.select_members(fragment, members)
            invited_reducers = [p for p in reducers if p == self._me or p in invited]
            commit = await fragment.rounds.opener.open(
                invited, invited_reducers, at_least=due.min_tokens, crowded=len(invited) < len(members)
            )
        except (NetworkError, StateError) as error:
            log.warning("round of fragment %d: %s", fragment.index, error)
        finally:
            fragment.rounds.is_opening = False
            now = asyncio.get_running_loop().time()
            if commit is None:
                schedule.retry_at = now + (TICK_S if self._lockstep else OPENING_RETRY_S)
                if self._lacks_memory:  # or two peers that open different fragments would refuse each other for ever
                    schedule.retry_at += fragment.index * TICK_S
            else:
                schedule.recent_round_s.append(now - began)
        for peer_id in fragment.rounds.opener.at_other_version:
            await self._follower.follow_or_exclude(fragment, peer_id)


def _fragment_speed(status: Status) -> float:
    """Tokens per second of each fragment that a peer holds. Its status counts tokens that passed all fragments."""
    return status.tokens_per_s * len(status.tips) / max(1, len(status.held()))
