"""Spreads the newest commit of a fragment from neighbor to neighbor, to peers that do not follow its rounds.

A status names the version of the notice that a peer has. A waiting peer draws one neighbor at intervals, and fetches
its notice if that is newer. So a peer is asked at most about once per interval, even if it is the first to have one.
"""

import asyncio
import logging
import math
from collections.abc import Mapping
from dataclasses import replace

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import Commit
from swarm.averaging.context import RoundContext
from swarm.averaging.round.admission import MAX_VERSIONS_BEHIND, awake
from swarm.averaging.round.invitations import MADDRS_PER_MEMBER
from swarm.averaging.seats.view import MAX_ROSTER_NOTICE_BYTES, RosterNotice, RosterView, patience_s, view_of_notice
from swarm.averaging.state.contributor_history import recent_contributors
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.network.wire.records import Duty, Status, Tip

NOTICE_S = 10.0
"""The deadline of one request"""
NOTICE_PAUSE_S = 3.0
"""The pause between two requests for one fragment"""
SHUN_S = 120.0
"""A peer that gave no valid notice is not asked for this long"""
POLLED_PEERS = 15
"""If a fifth of all peers lie, they are most of these in under one poll of 200"""

log = logging.getLogger(__name__)


class RosterWatch:
    """Follows one fragment's commits through its neighbors' notices. Runs on the network's event loop."""

    def __init__(self, context: RoundContext, applier: CommitApplier) -> None:
        self._context = context
        self.applier = applier
        self.fragment = applier.fragment
        self.view: RosterView | None = None
        """The view of the roster. It is None if the fragment has never had one, as far as this peer knows"""
        self.notice: RosterNotice | None = None
        self._encoded = b""
        self._source = ""
        """The peer that gave the notice, or an empty string if this peer made it"""
        self._digest = ""
        """The digest of the state that was looked at last"""
        self._ask_at = -math.inf
        self._shunned: dict[str, float] = {}

    def encoded_notice(self) -> bytes:
        """The newest notice, as it is sent. Raises PeerRefused."""
        if self.notice is None:
            raise PeerRefused("this peer has no notice of that fragment")
        self._encoded = self._encoded or self.notice.encode()
        return self._encoded

    def is_behind(self, *, by: int) -> bool:
        """Whether the swarm is known to be more than `by` versions ahead of this peer's state."""
        return self.view is not None and self.view.version > self.applier.ledger.state.version + by

    def is_overtaken(self, now: float, *, by: int = 0) -> bool:
        """Whether this peer `is_behind` while rounds go on. After a silence, nobody may have the newer version any
        more."""
        return self.view is not None and self.is_behind(by=by) and not self.view.silences(now)

    def is_worth_following(self, status: Status, tip: Tip, now: float) -> bool:
        """Whether to follow the `tip` of a peer with this `status`. Peers that stand by have old states, which are
        worth neither a comparison nor a download."""
        if status.stands_by and tip.tokens <= self.applier.ledger.state.tokens:
            return False
        view = self.view
        return (
            view is None or view.is_own or tip.version >= view.version - MAX_VERSIONS_BEHIND or bool(view.silences(now))
        )

    def introduce(self) -> None:
        """Give the directory the addresses of the committee."""
        if self.notice is not None and self._source:
            self._context.directory.add_gossip(self.notice.contacts, source=self._source)

    # -- this peer's own state --------------------------------------------------------------------------------------

    def update_from_state(self, now: float, commit: Commit | None = None) -> None:
        """Update the view and the notice from this peer's own state. `commit` is the one that was just applied."""
        state = self.applier.ledger.state
        view = self.view
        is_first = not self._digest
        is_news = state.digest != self._digest
        self._digest = state.digest
        if not (is_news or commit) or (view is not None and not view.is_own and view.version > state.version):
            return
        roster = state.control.roster or (view.roster if view is not None else None)
        if roster is None:
            return
        seating = commit.proposal.seating if commit is not None else None
        self.view = RosterView(
            state.version,
            roster,
            is_dissolved=state.control.roster is None,
            signed_tokens=state.tokens,
            claimed_tokens=state.tokens,
            heard_at=now,
            is_own=True,
            is_confirmed=not is_first,
            patience_s=patience_s(self._context.run, commit.proposal.push_s if commit is not None else 0.0),
            flops_to_beat=seating.flops_to_beat if seating is not None else 0.0,
        )
        before = self.applier.roster_before
        if commit is not None and before is not None:
            contacts = self._context.directory.contacts(roster.committee, max_maddrs=MADDRS_PER_MEMBER)
            self._keep(RosterNotice(commit=commit, roster=before, contacts=contacts), source="")

    def _keep(self, notice: RosterNotice, *, source: str) -> None:
        self.notice = notice
        self._encoded = b""
        self._source = source

    # -- notices of others ------------------------------------------------------------------------------------------

    def fetch_newer_notice(self, statuses: Mapping[str, Status], now: float, *, duty: Duty) -> None:
        """Fetch a newer notice if a neighbor has one."""
        if now < self._ask_at:
            return
        follows = duty in ("training", "following")  # it applies the next commit by itself
        has = self.notice.version + follows if self.notice is not None else 0
        has = max(has, self.applier.ledger.state.version - 1)
        newer = [p for p, status in statuses.items() if status.notices[self.fragment : self.fragment + 1] > [has]]
        self._shunned = {peer_id: until for peer_id, until in self._shunned.items() if until > now}
        sources = [p for p in newer if p not in self._shunned and (self.view is not None or p in self.applier.known)]
        if not sources:
            return
        chance = self._context.chance
        self._ask_at = math.inf
        holders = [peer_id for peer_id, status in statuses.items() if status.tip(self.fragment) is not None]
        if duty == "waiting" and self.notice is not None and chance.random() * len(holders) >= len(sources):
            self._ask_at = now + NOTICE_PAUSE_S  # the neighbor that was drawn has nothing newer
            return
        is_poll = 2 * len(newer) > len(holders) and self._is_lost(statuses, now)
        # drawn from all holders: liars are always among those with a newer notice
        polled = chance.sample(holders, min(len(holders), POLLED_PEERS)) if is_poll else []
        trusted = [p for p in sources if p in self._context.trusted and self.notice is None]
        first = chance.choice(trusted or sources)
        self._context.spawn(self._update(first, [p for p in polled if p in newer], num_polled=len(polled)))

    def _is_lost(self, statuses: Mapping[str, Status], now: float) -> bool:
        """Whether the committee that this peer knows may have been replaced while it was away."""
        view = self.view
        if view is None or (view.is_confirmed and not view.silences(now)):
            return False
        return not view.roster.is_majority(awake(view.roster.committee, statuses))

    async def _update(self, first: str, polled: list[str], *, num_polled: int) -> None:
        """Ask `first`. If that does not help, take what more than half of `num_polled` peers agree on."""
        clock = asyncio.get_running_loop().time
        try:
            offers = await self._ask([first])
            found = self._believed(offers, clock())
            if not found and polled:
                offers = await self._ask(polled)
                found = self._believed(offers, clock()) or _agreed(offers, num_polled)
            if found:
                source = max(found, key=lambda peer_id: offers[peer_id].version)
                self._take(offers[source], source, clock())
            self._shunned |= {peer_id: clock() + SHUN_S for peer_id in (first, *offers) if peer_id not in found}
        finally:
            self._ask_at = clock() + NOTICE_PAUSE_S

    def _believed(self, offers: Mapping[str, RosterNotice], now: float) -> list[str]:
        """The peers whose notices this one believes. A newcomer believes its join command, as it does for the model."""
        view = self.view
        state = self.applier.ledger.state
        trusted = self._context.trusted if view is None or not view.is_confirmed else ()
        recent = recent_contributors(state.contributor_history, state.version)
        return [
            peer_id
            for peer_id, notice in offers.items()
            if peer_id in trusted or (notice.is_signed_by(recent) if view is None else view.believes(notice, now))
        ]

    def _take(self, notice: RosterNotice, source: str, now: float) -> None:
        if self.notice is None or notice.version > self.notice.version:
            self._keep(notice, source=source)
        if self.view is None or notice.version > self.view.version:
            self.view = view_of_notice(self._context.run, notice, now)
        elif notice.version == self.view.version:
            self.view = replace(self.view, is_confirmed=True)

    async def _ask(self, sources: list[str]) -> dict[str, RosterNotice]:
        """Valid notices by the peer that gave them."""

        async def ask(peer_id: str) -> RosterNotice | None:
            try:
                header = {"fragment": self.fragment}
                size = MAX_ROSTER_NOTICE_BYTES
                _, body = await self._context.call(
                    peer_id, "roster_notice", header, deadline_s=NOTICE_S, max_answer=size
                )
                notice = RosterNotice.decode(body)
                notice.check(self._context.run, self.fragment)
                if self.notice is not None and notice.version <= self.notice.version:
                    raise BadMessage("an older notice than its status names")
                return notice
            except NetworkError as error:
                log.info("fragment %d: no notice from %s: %s", self.fragment, peer_id[-6:], error)
                return None

        answers = await asyncio.gather(*map(ask, sources))
        return {peer_id: notice for peer_id, notice in zip(sources, answers, strict=True) if notice is not None}


def _agreed(offers: Mapping[str, RosterNotice], num_asked: int) -> list[str]:
    """The peers whose notices are signed by the committee that more than half of those asked know."""
    committees = [notice.roster.committee for notice in offers.values()]
    return [peer_id for peer_id, notice in offers.items() if 2 * sum(map(notice.is_signed_by, committees)) > num_asked]
