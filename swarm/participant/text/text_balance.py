"""A peer's part in a run that balances its members' texts (averaging/texts/): it keeps pace with the other peers, and
tells its user for whom it waits. The owner's peer also lists the texts that members declare."""

from __future__ import annotations

import asyncio
import logging
import math
import shlex
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Protocol

from swarm.averaging.averager import Averager
from swarm.averaging.state.control import MAX_TEXTS, NO_CHANGES, RunText, sign_amendment
from swarm.averaging.texts.pacer import TextPacer
from swarm.averaging.texts.plan import TextPlan, default_limit, replan, tokens_per_epoch, with_declarations
from swarm.config import RunConfig
from swarm.errors import SwarmError
from swarm.events import Activity, Bus, Check, Warning
from swarm.network.network import Network
from swarm.network.wire.records import Status
from swarm.train.loop.meter import TrainingMeter
from swarm.train.storage.amendment_file import amendment_lock, load_amendment, next_amendment, save_amendment
from swarm.units import format_count, printable

POLL_S, SINGLE_TEXT_POLL_S = 0.1, 0.5
ASKED_PEERS = 3
"""A peer that waits asks this many of the slowest for their status, since heartbeats are rarer than fast steps"""
SHOW_WAIT_S, WARN_S = 2.0, 5.0
STALL_S = 120.0
"""A member who is online, but has not taken a step that is due for this long, is reported like an absent one"""
BALANCE_TOPIC = "texts"

log = logging.getLogger(__name__)


class BalancedPeer(Protocol):
    run: RunConfig
    network: Network
    bus: Bus

    @property
    def trainer(self) -> TrainingMeter | None: ...

    def status(self) -> Status: ...


class TextBalance:
    """On the network's event loop."""

    def __init__(self, peer: BalancedPeer, averager: Averager, pacer: TextPacer, folder: Path) -> None:
        assert peer.run.access is not None
        self._peer, self._averager, self._pacer, self._folder = peer, averager, pacer, folder
        self._owner, self._is_owner = peer.run.access.owner, peer.run.access.owner == peer.network.peer_id
        averager.take_turn, averager.context.lacks_text = pacer.take_turn, self._lacks_text
        self._others: Mapping[str, Status] = {}
        self._asked: dict[str, asyncio.Task[None]] = {}
        self._shown_texts: list[RunText] = []
        self._problem = self._shown_problem = ""
        self._problem_at = self._had_turn_at = self._advanced_at = time.monotonic()
        self._clock, self._blocked_at = 0.0, math.inf

    def overdue(self, timeout_s: float) -> SwarmError | None:
        """The error for a peer that has waited for another member this long. Any thread may call it."""
        if time.monotonic() - self._blocked_at < timeout_s:
            return None
        what = f"this peer has waited {timeout_s:.0f} s for another member, and stops"
        return SwarmError(what, why=self._problem, do="the same command resumes; --text-timeout-s sets the limit")

    def warn_before_leaving(self) -> None:
        """If the others cannot go on without this peer."""
        own, texts = self._pacer.own, {text.key: text for text in self._texts() if text.share}
        if own is not None and own.key in texts and len(texts) > 1 and not _readers(texts[own.key], self._others):
            self._peer.bus.emit(Warning("the run needs your text, so the others wait until you start this peer again"))

    async def run_forever(self) -> None:
        while True:
            try:
                self._poll()
            except Exception:  # training would stop for good without this loop
                log.exception("cannot balance the run's texts")
                await asyncio.sleep(WARN_S)
            await asyncio.sleep(POLL_S if self._texts()[1:] else SINGLE_TEXT_POLL_S)

    def _texts(self) -> list[RunText]:
        newest = self._averager.context.amendments.newest
        return newest.texts if newest is not None else []

    def _poll(self) -> None:
        peer, pacer, directory = self._peer, self._pacer, self._peer.network.directory
        others = self._others = directory.alive()
        everyone = {peer.network.peer_id: peer.status(), **others}
        is_active = not everyone[peer.network.peer_id].leaving and not self._averager.is_complete()
        if self._is_owner and is_active:
            self._list_declared(everyone)
        readers = {text.key: _readers(text, everyone) for text in self._texts()}
        # seats change only with rounds, so waiting for a peer that has none would never end
        unseated = {key for key, peers in readers.items() if peers and all(everyone[p].stands_by for p in peers)}
        texts = [text for text in self._texts() if text.key not in unseated]
        leaving = [peer_id for peer_id, status in others.items() if status.leaving]
        pacer.update(texts, {peer_id: status.pace for peer_id, status in others.items() if status.pace}, leaving)
        absent = [text for key in pacer.missing(leaving) for text in texts if text.key == key]
        if is_active:
            self._report(absent or self._stalled(), has_owner=self._owner in everyone)
        else:
            self._blocked_at = math.inf
        if self._lacks_text(()):
            self._averager.discard_drift()
        if not absent:
            for peer_id in [one for key in pacer.lagging() for one in readers[key] if one in others][:ASKED_PEERS]:
                if peer_id not in self._asked or self._asked[peer_id].done():
                    self._asked[peer_id] = self._averager.context.spawn(directory.exchange_status(peer_id))

    def _stalled(self) -> list[RunText]:
        """The text that is furthest behind, if this peer has waited long for a step on it."""
        pacer, now = self._pacer, time.monotonic()
        if (clock := pacer.report().clock) != self._clock or not pacer.must_wait():
            self._clock, self._advanced_at = clock, now
        keys = pacer.lagging()[:1] if now - self._advanced_at > STALL_S else []
        return [text for text in self._texts() if text.key in keys]

    def _lacks_text(self, failed: Collection[str]) -> bool:
        averager = self._averager
        gone = self._others.keys() - self._peer.network.directory.alive().keys()
        return bool(self._pacer.missing({*failed, *gone})) and not (averager.leaving or averager.is_complete())

    def _list_declared(self, statuses: Mapping[str, Status]) -> None:
        peer, averager, run, folder = self._peer, self._averager, self._peer.run, self._folder
        before, listed, total = averager.context.amendments.newest, self._texts(), averager.total_tokens()
        if run.share_text and not listed:
            listed = [RunText(holder="", name="", tokens=tokens_per_epoch(run, total), num_bytes=0)]
        limit = default_limit(run, self._pacer.own.tokens if self._pacer.own else 0)
        declared = [
            RunText(**status.pace.own.model_dump(), holder=peer_id, name=status.name, limit=limit)
            for peer_id, status in statuses.items()
            if status.pace is not None and status.pace.own is not None and not status.pace.own.is_shared
        ]
        texts = with_declarations(listed, declared, is_removed=peer.network.membership.is_removed)
        if texts == listed or not any(text.counted_tokens for text in texts):
            return
        if any(text.holder != self._owner for text in [*listed, *texts]):
            texts, total = replan(run, TextPlan(listed, total), texts, tokens=averager.estimated_tokens())
        with amendment_lock(folder):
            stored = load_amendment(folder)
            if stored is not None and averager.context.amendments.take(stored):
                return  # `swarm run` was faster
            if before is None and total == averager.total_tokens():  # no round needs to contain this one
                amendment = sign_amendment(averager.context.keypair, run, NO_CHANGES, [], texts)
            else:
                amendment = next_amendment(averager.context.keypair, run, before, total_tokens=total, texts=texts)
            averager.amendment_exchange.take(amendment)
            save_amendment(folder, amendment)

    def _report(self, absent: list[RunText], *, has_owner: bool) -> None:
        peer, pacer, texts, now = self._peer, self._pacer, self._texts(), time.monotonic()
        listed = next((text for text in texts if pacer.own is not None and text.key == pacer.own.key), None)
        if texts != self._shown_texts:
            self._shown_texts = texts
            self._announce(texts, listed)
        problem = self._describe_absence(absent) if absent else self._describe_own(listed) if pacer.own else ""
        if problem != self._problem:
            self._problem, self._problem_at = problem, now
        if problem != self._shown_problem and (not problem or now - self._problem_at >= WARN_S):
            self._shown_problem = problem
            peer.bus.emit(Warning(problem or "the run has all of its texts", BALANCE_TOPIC, is_over=not problem))
        is_blocked = peer.trainer is not None and (absent or (problem and pacer.must_wait() and not has_owner))
        self._blocked_at = min(self._blocked_at, now) if is_blocked else math.inf
        if not (absent or (pacer.must_wait() and (pacer.own or pacer.report().times))):
            self._had_turn_at = now
        awaited = _names(absent) or ("the other texts to catch up" if listed or not problem else "the owner")
        is_waiting = now - self._had_turn_at > SHOW_WAIT_S
        if peer.trainer is not None:
            peer.trainer.waiting = Activity("waiting", f"for {awaited}") if is_waiting else None

    def _announce(self, texts: list[RunText], own: RunText | None) -> None:
        emit = self._peer.bus.emit
        if len(texts) > 1:
            sizes = ", ".join(f"{_names([text])} {format_count(text.counted_tokens)}" for text in texts)
            emit(Check("texts", f"{sizes} tokens; the run has {format_count(self._averager.total_tokens())}", 0.0))
        if own is not None and own.holder != self._peer.network.peer_id:
            note = f"yours has exactly the size of {_names([own])}'s, so it counts as a copy"
            emit(Check("texts", f"{note}. If it is not one, add or remove a row and start again", 0.0))

    def _describe_absence(self, absent: list[RunText]) -> str:
        text = f"the run waits for {_names(absent)}, whose text the model would forget if the others went on"
        if not self._pacer.missing([peer_id for peer_id, status in self._others.items() if status.leaving]):
            text += ". That peer is online, but does not train on it"
        if not self._is_owner:
            return text
        command = f"swarm run without {shlex.quote(_names(absent[:1]))}"
        return f"{text}. To keep the present model: swarm run stop. To go on anyway: {command}"

    def _describe_own(self, listed: RunText | None) -> str:
        if listed is None:
            is_full = len(self._texts()) >= MAX_TEXTS
            why = f"it has {MAX_TEXTS} texts already" if is_full else "the owner's peer must be online once for that"
            return f"the run does not count your text: {why}"
        if not listed.limit:
            return "the owner has chosen to go on without your text"
        if listed.limit < listed.tokens:
            return f"your text counts with {listed.limit:,} of its {listed.tokens:,} tokens; the owner can raise that"
        return ""


def _readers(text: RunText, statuses: Mapping[str, Status]) -> list[str]:
    return [
        peer_id
        for peer_id, status in statuses.items()
        if (pace := status.pace) and (text.is_shared or (pace.own and pace.own.key == text.key))
    ]


def _names(texts: Iterable[RunText]) -> str:
    return ", ".join(printable(text.label) for text in texts)
