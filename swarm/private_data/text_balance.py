"""A peer's part in a run that balances its members' texts: it follows the state of each text, keeps
pace with the other peers, and decides how long to wait for them."""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

from swarm.averaging.averager import Averager
from swarm.averaging.state.control import RunText
from swarm.errors import SwarmError
from swarm.events import Check, Warning
from swarm.home.run_store import RunStore
from swarm.network.access.membership import Membership
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import DeclaredText, Status, TextPace, TextPresence
from swarm.private_data import text_messages
from swarm.private_data.listing import TextPeer, text_of
from swarm.private_data.own_rows import OwnRows
from swarm.private_data.pacer import TextPacer
from swarm.private_data.pause_book import PauseBook
from swarm.private_data.states import TextState, TextView, is_in_force, paced_texts, view_texts
from swarm.private_data.text_lister import TextLister
from swarm.units import printable

POLL_S = 0.1
SINGLE_TEXT_POLL_S = 0.5
RETRY_S = 5.0
ASKED_PEERS = 3
"""A peer that waits asks this many of the slowest for their status, since heartbeats are rarer than fast steps"""
SHOW_WAIT_S = 2.0
STALL_S = 120.0
"""A member who is online, but has not taken a step that is due for this long, is reported like an absent one"""
PAUSE_CALLS = CallRate(1.0, burst=10)
BALANCE_TOPIC = "texts"
CUT_TOPIC = "cut examples"
LEFT_OUT_TOPIC = "texts left out"

log = logging.getLogger(__name__)


class OwnText(Protocol):
    rows: OwnRows | None

    @property
    def declared(self) -> DeclaredText | None:
        """It is None if the peer has no text of its own, or has not opened it."""


class TextBalance:
    """Keeps the reading of the members' texts in proportion. It polls on the network's event loop. Any thread may call
    the other public methods.

    At the owner, the run goes on without a member who has been gone for `finish_after_s`."""

    def __init__(
        self,
        averager: Averager,
        pacer: TextPacer,
        own: OwnText,
        store: RunStore,
        *,
        status: Callable[[], Status],
        membership: Membership,
        finish_after_s: float = math.inf,
    ) -> None:
        context = averager.context
        assert context.run.access is not None
        self._averager = averager
        self._context = context
        self._pacer = pacer
        self._own = own
        self._status = status
        self._finish_after_s = finish_after_s
        self._me = TextPeer(context.keypair.peer_id, "")
        self._owner = context.run.access.owner or ""
        self._lister = TextLister(averager, store, membership) if self._owner == self._me.peer_id else None
        self._book = PauseBook(store)
        self._paused_until = 0.0
        self._new_tokens: dict[str, int] = {}
        self._others: Mapping[str, Status] = {}
        self._asked: dict[str, asyncio.Task[Status | None]] = {}
        self.views: list[TextView] = []
        self.awaited: list[TextView] = []
        self._gone_at: dict[str, float] = {}
        self._blocked_at = math.inf
        self._clock = 0.0
        self._advanced_at = time.monotonic()
        self._unblocked_at = time.monotonic()
        self._shown_texts: list[RunText] = []
        self._shown_unlisted: set[str] = set()
        self._warning = text_messages.LastingWarning(BALANCE_TOPIC, context.bus)
        self._left_out = text_messages.LastingWarning(LEFT_OUT_TOPIC, context.bus)
        self._cut = text_messages.LastingWarning(CUT_TOPIC, context.bus)
        pacer.control(context.gate)
        context.require_texts(self)

    def pace(self) -> TextPace:
        """The pace of this peer's text, for the status of a peer that holds fragment 0."""
        return self._pacer.report().model_copy(update={"own": self._own.declared, "new_tokens": self._new_tokens})

    def presence(self, *, is_unreadable: bool) -> TextPresence:
        """The known pauses and the state of this peer's text, for its status."""
        self._book.announce(self._me, self._paused_until)  # this also ends the pause of an earlier process
        finishes = self._finish_after_s < math.inf
        return TextPresence(pauses=self._book.pauses, is_unreadable=is_unreadable, finishes_without_absent=finishes)

    def announce_pause(self, until: float) -> None:
        """Announce a pause, before leaving. `until` is as in `PauseBook.announce`."""
        self._paused_until = until

    def overdue(self, timeout_s: float) -> SwarmError | None:
        """The error for a peer that has waited this long for a member who has announced no pause."""
        if time.monotonic() - self._blocked_at < timeout_s:
            return None
        do = "the same command resumes; --text-timeout-s sets the limit"
        if self._lister is not None:
            do += ", and with --finish-without-absent the run goes on after it. swarm export writes the present model"
        what = f"this peer has waited {timeout_s:.0f} s for another member, and stops"
        return SwarmError(what, why=self._warning.problem, do=do)

    def sole_share(self) -> float:
        """The share of the run that only this peer can read, if the run has other texts too."""
        counted = [view for view in self.views if view.text.share]
        own = [view for view in counted if view.readers == [self._me.peer_id] and not view.text.is_shared]
        return own[0].text.share if own and len(counted) > 1 else 0.0

    def warn_before_leaving(self) -> None:
        if self.sole_share():
            end = "this pause is over" if self._paused_until else "you start this peer again"
            self._context.emit(Warning(f"the run needs your text, so the others wait until {end}"))

    def diagnostics(self) -> dict[str, Any]:
        """The states of the texts, for the commands that show the texts, or that would make the others wait."""
        texts = [
            {"name": view.text.label, "id": view.text.holder, "state": text_messages.describe_state(view)}
            for view in self.views
        ]
        return {"texts": texts, "text_is_needed": self.sole_share() > 0}

    async def run_forever(self) -> None:
        self._context.endpoint.register_handler("pauses", self._on_pauses, rate=PAUSE_CALLS)
        self._context.directory.subscribe(on_status=self._on_status)
        for peer_id, status in self._context.directory.alive().items():
            self._on_status(peer_id, status)
        while True:
            try:
                self._poll()
            except Exception:  # training would stop for good without this loop
                log.exception("cannot balance the run's texts")
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(POLL_S if len(self.views) > 1 else SINGLE_TEXT_POLL_S)

    def _on_status(self, peer_id: str, status: Status) -> None:
        if status.presence is not None:
            self._book.merge(status.presence.pauses)

    async def _on_pauses(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        """Take in the notice of a peer whose pause has begun or changed while it was not in the swarm."""
        self._book.merge(records.parse(TextPresence, header).pauses)
        return {}, b""

    def _texts(self) -> list[RunText]:
        newest = self._context.amendments.newest
        return newest.texts if newest is not None else []

    def _poll(self) -> None:
        status = self._status()
        self._me = TextPeer.of(self._me.peer_id, status)
        self._others = self._context.directory.alive()
        everyone = {self._me.peer_id: status, **self._others}
        is_active = not status.leaving and not self._averager.is_complete()
        texts = self._texts()
        self.views = view_texts(texts, everyone, self._book.pauses, time.time())
        if self._lister is not None and is_active:
            self._lister.update(everyone, self.views, self._long_gone())
            if self._texts() != texts:
                self.views = view_texts(self._texts(), everyone, self._book.pauses, time.time())
        own = self._own_view()
        absent = self._keep_pace(own, everyone)
        if is_active:
            self.awaited = absent or self._stalled()
            self._report(own)
            self._report_unlisted()
            self._time_wait(everyone)
        else:
            self._blocked_at = math.inf
        if self.lacks_text(()):
            self._averager.discard_drift()
        if not absent:
            self._ask_slowest()

    def _own_view(self) -> TextView | None:
        """The listed text that this peer has a version of."""
        text = text_of(self._texts(), self._me) if self._me.key else None
        if text is None or text.key == self._me.key:
            self._new_tokens = {}
        elif self._own.rows is not None:
            self._new_tokens = {text.key: self._own.rows.new_tokens(text)}
        else:
            return None
        return next((view for view in self.views if view.text is text), None)

    def _keep_pace(self, own: TextView | None, everyone: Mapping[str, Status]) -> list[TextView]:
        """Tell the pacer who reads which text. Returns the absent texts that the run waits for."""
        reads = {peer_id: view.text for view in self.views if not view.text.is_shared for peer_id in view.readers}
        reports = {
            peer_id: status.pace.model_copy(update={"own": reads.get(peer_id)})
            for peer_id, status in self._others.items()
            if status.pace is not None
        }
        leaving = [peer_id for peer_id, status in self._others.items() if status.leaving]
        self._pacer.set_own(own.text if own is not None else None, is_reader=self._me.peer_id in reads)
        texts = paced_texts(self.views, everyone)
        self._pacer.update(texts, reports, leaving)
        paced = [view for view in self.views if any(text.share and text.key == view.text.key for text in texts)]
        if len(self.views) > 1 and all(view.is_absent for view in paced):
            return paced
        missing = self._pacer.missing(leaving)
        return [view for view in paced if view.text.key in missing]

    def _ask_slowest(self) -> None:
        readers = {view.text.key: view.readers for view in self.views}
        slowest = [peer_id for key in self._pacer.lagging() for peer_id in readers[key] if peer_id in self._others]
        for peer_id in slowest[:ASKED_PEERS]:
            if peer_id not in self._asked or self._asked[peer_id].done():
                self._asked[peer_id] = self._context.spawn(self._context.directory.exchange_status(peer_id))

    def _stalled(self) -> list[TextView]:
        """The text that is furthest behind, if this peer has waited long for a step on it."""
        clock = self._pacer.report().clock
        if clock != self._clock or not self._pacer.must_wait() or any(view.is_absent for view in self.awaited):
            self._clock = clock
            self._advanced_at = time.monotonic()
        keys = self._pacer.lagging()[:1] if time.monotonic() - self._advanced_at > STALL_S else []
        return [view for view in self.views if view.text.key in keys]

    def lacks_text(self, absent: Collection[str]) -> bool:
        """Return whether a round without these peers would leave out a text that is due."""
        gone = self._others.keys() - self._context.directory.alive().keys()
        is_over = self._averager.leaving or self._averager.is_complete()
        return bool(self._pacer.missing({*absent, *gone})) and not is_over

    def _long_gone(self) -> list[str]:
        now = time.monotonic()
        gone = [view.text.key for view in self.views if view.state is TextState.GONE]
        self._gone_at = {key: self._gone_at.get(key, now) for key in gone}
        return [key for key, since in self._gone_at.items() if now - since >= self._finish_after_s]

    def _time_wait(self, everyone: Mapping[str, Status]) -> None:
        """The timeout runs only during a wait that nobody has promised to end."""
        owner = everyone.get(self._owner)
        untimed = {TextState.PAUSED}
        can_go_on = any(view.state in (TextState.READ, TextState.PAUSED) and view.text.share for view in self.views)
        if can_go_on and owner is not None and owner.presence is not None and owner.presence.finishes_without_absent:
            untimed.add(TextState.GONE)
        if self.awaited:
            is_blocked = any(view.state not in untimed for view in self.awaited)
        else:
            pause = self._book.pauses.get(self._owner)
            is_owner_gone = owner is None and (pause is None or not is_in_force(pause, time.time()))
            is_blocked = is_owner_gone and bool(self._warning.problem) and self._pacer.must_wait()
        is_trainer = bool(self._averager.held())
        self._blocked_at = min(self._blocked_at, time.monotonic()) if is_blocked and is_trainer else math.inf

    def _report_unlisted(self) -> None:
        """A peer that has only ever had a later stage has not declared its text."""
        for peer_id, status in self._others.items():
            if status.presence is not None and status.presence.is_unreadable and peer_id not in self._shown_unlisted:
                self._shown_unlisted.add(peer_id)
                if text_of(self._texts(), TextPeer.of(peer_id, status)) is None:
                    note = f"the text of {printable(status.name)} is not read while that peer holds only later layers"
                    self._context.emit(Check("texts", note, 0.0))

    def _report(self, own: TextView | None) -> None:
        now = time.monotonic()
        if (texts := self._texts()) != self._shown_texts:
            for check in text_messages.list_checks(self._shown_texts, texts, self._me, self._averager.total_tokens()):
                self._context.emit(check)
            self._shown_texts = texts
        problem = text_messages.describe_own(own, self._me, len(texts)) if self._me.key else ""
        waits_for = "the owner" if problem and own is None else "the other texts to catch up"
        if own is not None and own.state is TextState.DROPPED and not self._context.run.share_text:
            waits_for = "the owner to take your text back"
        if self.awaited:
            problem = text_messages.describe_wait(self.awaited, self.views, is_owner=self._lister is not None)
            waits_for = text_messages.describe_people(self.awaited)
        unread = text_messages.describe_people([view for view in self.views if view.state is not TextState.READ])
        self._warning.update(problem, now, solved=f"the run goes on without {unread}" if unread else "the run goes on")
        left_out = text_messages.describe_left_out(self.views, is_owner=self._lister is not None)
        self._left_out.update(left_out, now, solved="no text is left out for now")
        if self._lister is not None:
            self._cut.update(text_messages.describe_cuts(self._others), now, solved="no online peer cuts its examples")
        if not (self.awaited or (self._pacer.must_wait() and (self._me.key or self._pacer.report().times))):
            self._unblocked_at = now
        self._pacer.explain_wait(f"for {waits_for}" if now - self._unblocked_at > SHOW_WAIT_S else "")
