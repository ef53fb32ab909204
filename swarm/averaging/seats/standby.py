"""Decides what a peer does in a run that has more peers than seats (state/roster.py), or than it can use.

    training    it has a seat
    following   it is in the reserve, or hands in its last work: it applies commits, checks results and validates
    applying    its ticket has won: it is linked to the committee, and waits to be admitted
    waiting     it fetches one notice a round from a neighbor, and serves the text and the checkpoint that it has
    surplus     the run has no roster, but ends sooner without this peer (surplus.py)

A peer trains all of its fragments or none. The first of them that has a roster decides, and so does each one that the
trainers of that roster do not keep going, as in a pipeline whose stages overlap. The most active duty counts.
"""

import asyncio
import logging
import math
from collections.abc import Mapping
from typing import get_args

from swarm.averaging.catch_up.backlog import Backlog
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions import finality
from swarm.averaging.gate import Reason
from swarm.averaging.round.admission import CHALLENGER_ODDS, MAX_VERSIONS_BEHIND, awake, is_challenger, winning_ticket
from swarm.averaging.seats.notices import RosterWatch
from swarm.averaging.seats.surplus import SurplusWatch
from swarm.averaging.seats.view import RosterView
from swarm.averaging.spares.keeper import SpareKeeper
from swarm.averaging.state.roster import is_owner
from swarm.network.wire.records import DORMANT_DUTIES, Duty, Status

STANDBY_LOOK_S = 1.0
LINKING_S = 30.0
"""The time to link to a committee. Before it is over, a member that is not linked may well be alive."""
HAND_IN_ROUNDS = 4
"""A peer without a seat follows this many rounds to hand in its drift. What is left then waits for its next seat."""

DUTY_TEXTS = {
    "following": "it follows the rounds, checks them, and measures the model",
    "applying": "this one was selected, and takes the next free seat",
    "waiting": "this one is idle until it is selected",
}

_Views = Mapping[RosterWatch, RosterView]

log = logging.getLogger(__name__)


class Standby:
    """Decides this peer's duty, and holds the gate unless that is to train.

    It runs on the network's event loop. Any thread may read `duty`, `notices` and `tokens`."""

    def __init__(self, context: RoundContext, holdings: Holdings, backlog: Backlog, spares: SpareKeeper | None) -> None:
        self._context = context
        self._holdings = holdings
        self._backlog = backlog
        self._spares = spares
        self._me = context.keypair.peer_id
        self._watches: dict[int, RosterWatch] = {}
        self.duty: Duty = "training"
        self.surplus = SurplusWatch(context)
        self.notices: list[int] = []
        """The notices that this peer's status reports."""
        self.tokens = 0
        """The swarm's tokens, as far as others tell a peer that does not train. Otherwise it is 0."""
        self._looked_at = -math.inf
        self._linking_since = math.inf
        self._limits_links = False
        self._trained_until = -math.inf
        """The newest version of its first fragment at which this peer trained."""

    def add_watch(self, watch: RosterWatch) -> None:
        """Heed the roster of a fragment that this peer has begun to serve."""
        self._watches[watch.fragment] = watch

    def remove_watch(self, fragment: int) -> None:
        del self._watches[fragment]

    def is_dormant(self) -> bool:
        return self.duty in DORMANT_DUTIES

    def tick(self, now: float) -> None:
        """Update this peer's duty, at most once a second. Called several times a second."""
        if now - self._looked_at >= STANDBY_LOOK_S:
            try:
                self.poll()
            except Exception:  # a bug here must not end the rounds
                log.exception("cannot tell whether this peer has a seat")

    def poll(self) -> None:
        self._looked_at = now = asyncio.get_running_loop().time()
        if self._context.run.averaging.method.is_exact:
            return
        statuses = self._context.directory.alive()
        watches = [self._watches[index] for index in sorted(self._watches)]
        for watch in watches:
            watch.update_from_state(now)
            watch.fetch_newer_notice(statuses, now, duty=self.duty)
        views = {watch: watch.view for watch in watches if watch.view is not None}
        rosters = {watch.fragment: view.roster for watch, view in views.items() if not view.is_dissolved}
        self._context.record_rosters({watch.fragment: rosters.get(watch.fragment) for watch in watches})
        versions = {watch.fragment: watch.notice.version for watch in watches if watch.notice is not None}
        self.notices = [versions.get(index, 0) for index in range(self._context.run.fragments)] if versions else []
        before = self.duty
        if views:
            self.duty = self._decide(views, statuses, now)
            self.tokens = 0 if self.duty == "training" else min(view.tokens(now) for view in views.values())
        else:
            appliers = [watch.applier for watch in watches]
            self.duty = self.surplus.duty(appliers, statuses, total_tokens=self._total_tokens())
            self.tokens = self.surplus.swarm_tokens(statuses) if self.duty == "surplus" else 0
        if self.duty == "training" and watches:
            self._trained_until = watches[0].applier.ledger.state.version
        self._holdings.follow_rounds(not self.is_dormant())
        self._update_gate()
        self._link(views, statuses, now)
        if self.duty != before:
            self.start_or_pause_spares()

    def start_or_pause_spares(self) -> None:
        """Renew spare copies unless this peer is dormant. Thousands of such peers would fill the lines of the seats."""
        if self._spares is None:
            return
        if self.is_dormant():
            self._spares.pause()
        else:
            self._spares.start()

    def _update_gate(self) -> None:
        if self.duty == "training":
            self._context.gate.release(Reason.NO_SEAT)
        else:
            self._context.gate.hold(Reason.NO_SEAT, self._describe_wait())

    def _describe_wait(self) -> str:
        if self.surplus.is_returning:
            return f"for {self._backlog.text or 'the newest weights, to train again'}"
        if self.surplus.stands_by:
            return f"for a trainer to leave, or for the finished model: {self.surplus.reason}"
        seats = self._context.run.averaging.seats
        why = f"{seats} peers train at a time"
        if any(roster and roster.by_speed for roster in self._context.rosters.values()):
            why = f"the {seats} fastest peers train, and one that is twice as fast as the slowest gets a trial"
        return f"for a seat: {why}; {DUTY_TEXTS[self.duty]}"

    def _total_tokens(self) -> int:
        changes = self._context.amendments.newest_changes(self._holdings.states())
        return finality.total_tokens(self._context.run, changes)

    def _decide(self, views: _Views, statuses: Mapping[str, Status], now: float) -> Duty:
        first = next((view for view in views.values() if not view.is_dissolved), None)
        duties = [
            self._duty_for(view, views, statuses, now)
            for view in views.values()
            if first is None or view is first or view.is_dissolved or not view.roster.follows(first.roster)
        ]
        if len(views) < len(self._context.rosters):  # a fragment that has never had a roster needs all its holders
            duties.append("following" if _is_behind(views) else "training")
        return min(duties, key=get_args(Duty).index)

    def _duty_for(self, view: RosterView, views: _Views, statuses: Mapping[str, Status], now: float) -> Duty:
        is_behind = _is_behind(views)
        present = awake(view.roster.committee, statuses)
        has_stalled = view.silences(now) > 0 and self._has_linked(now)
        is_deserted = has_stalled and not present
        if view.is_dissolved:
            if self.duty == "waiting" and not self._wins(view, now):
                return "waiting"  # all at once would be too many again
            return "following" if is_behind and not is_deserted else "training"
        if self._me in view.roster.with_role("trainer") and not is_behind:
            return "training"
        has_drift = any(watch.applier.ledger.pending_tokens for watch in views)
        hands_in = has_drift and next(iter(views.values())).version < self._trained_until + HAND_IN_ROUNDS
        is_listed = any(self._me in one.roster.peers for one in views.values() if not one.is_dissolved)
        if not (is_listed or hands_in or self._wins(view, now)):
            return "waiting"
        if is_deserted:
            return "training"
        is_over = min(one.tokens(now) for one in views.values()) >= self._total_tokens()
        follows = is_listed or hands_in or is_over or (has_stalled and not view.roster.is_majority(present))
        return "following" if follows else "applying"

    def _wins(self, view: RosterView, now: float) -> bool:
        """Twice as many tickets win after each silence, until some peers continue the run (I5)."""
        run = self._context.run
        # if other peers hold as many fragments as this one
        holders = self._context.directory.estimated_peers() * len(self._context.rosters) / run.fragments
        limit = winning_ticket(run, view.roster, holders) * 2 ** view.silences(now)
        if is_challenger(view.roster, self._me, self._context.flops, view.flops_to_beat):
            limit *= CHALLENGER_ODDS
        return is_owner(run, self._me) or bool(view.roster.ticket(self._me) < limit)

    def _has_linked(self, now: float) -> bool:
        return now - self._linking_since >= LINKING_S

    def _link(self, views: _Views, statuses: Mapping[str, Status], now: float) -> None:
        """Keep links to the peers that this one needs, and tell the voters how far these can be relied on."""
        self._linking_since = math.inf if self.duty == "waiting" else min(self._linking_since, now)
        needed: set[str] = set()
        for watch, view in views.items():
            voters = watch.applier.voters
            voters.sees_committee = self._has_linked(now) and not watch.is_overtaken(now, by=1)
            voters.newest_committee = view.roster.committee if watch.is_behind(by=0) else ()
            if self.duty != "waiting":
                needed.update(view.roster.committee if self.duty == "applying" else view.roster.peers)
                if any(peer_id not in statuses and peer_id != self._me for peer_id in view.roster.committee):
                    watch.introduce()
        limits_links = any(self.duty != "training" or not view.is_dissolved for view in views.values())
        if limits_links or self._limits_links:
            self._context.directory.keep_linked(needed - {self._me} if limits_links else None)
        self._limits_links = limits_links


def _is_behind(views: _Views) -> bool:
    return any(watch.is_behind(by=MAX_VERSIONS_BEHIND) for watch in views)
