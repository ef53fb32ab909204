"""What a peer does after training: it saves its last checkpoint, and at the end of a run hands over the result."""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from swarm.config import PeerConfig
from swarm.errors import HomeError
from swarm.events import Activity, Bus, Check, Complete, Warning
from swarm.host.program import start_words
from swarm.participant.stage_map import format_stage
from swarm.session.peer_signals import Interrupted, Stop
from swarm.session.taking_turns import deposit_work
from swarm.ui.ending import ending_of, home_option
from swarm.units import printable

if TYPE_CHECKING:
    from swarm.evaluation.online.shared_scorecard import SharedScorecard
    from swarm.participant.participant import Participant
    from swarm.participant.result.handover import Handover
    from swarm.train.storage.scorecard import Scorecard

HANDOVER_POLL_INTERVAL_S, IDLE_POLL_INTERVAL_S = 0.2, 1.0
QUIET_WAIT_S = 2.0
"""Shorter waits are not reported"""
SCRIPT_TEXT_TIMEOUT_S = 600.0
RETURN_S = 5.0
"""A complete peer that is started again stays at least this long, so that peers behind routers can dial it"""
DISK_RETRY_S, DISK_GRACE_S = 2.0, 20.0
"""Interval between attempts on a full disk, and how long a script that has asked the peer to stop is kept waiting"""


def is_attended(config: PeerConfig) -> bool:
    """Whether a person sees the output, and can end a wait."""
    return sys.stdout.isatty() and config.ui != "json"


def _is_patient(config: PeerConfig) -> bool:
    return is_attended(config) if config.wait_for_owner == "auto" else config.wait_for_owner == "yes"


def text_timeout_s(config: PeerConfig) -> float:
    """How long the peer waits for a member whose text the run needs."""
    return config.text_timeout_s or (math.inf if _is_patient(config) else SCRIPT_TEXT_TIMEOUT_S)


class RunEnding:
    """On the main thread."""

    def __init__(self, peer: Participant, config: PeerConfig, bus: Bus, stop: Stop) -> None:
        self._peer, self._config, self._bus, self._stop = peer, config, bus, stop
        self._shown: Activity | None = None
        self._is_deposited = False
        """the run's mailbox has the finished model"""
        self._has_reported_further = False

    def save_last_checkpoint(self) -> None:
        """Wait for disk space rather than give up weights that may exist only in memory. Raises HomeError."""
        give_up_at = math.inf
        while (problem := self._peer.write_checkpoint()) is not None:
            if not self._peer.is_complete() and self._others_have_same_states():
                return
            self._show(Activity("waiting", f"for disk space: {problem}. Ctrl+C twice gives up the newest weights"))
            if self._stop.asked and not is_attended(self._config):
                give_up_at = min(give_up_at, time.monotonic() + DISK_GRACE_S)
            if time.monotonic() >= give_up_at:
                raise HomeError(
                    "the newest weights were not saved",
                    why=problem,
                    do="free some disk space; the same command resumes from the last checkpoint",
                )
            time.sleep(DISK_RETRY_S)

    def end_run(self, scores: SharedScorecard, on_summary: Callable[[], object]) -> bool:
        """Agree on the result of a complete run, show the summary, and serve whoever needs the result. Returns whether
        the peer has to start again: to wait without its model in memory, or because the owner has continued the run."""
        from swarm.participant.result.whole_base import fetch_whole_base  # imports torch

        peer, config = self._peer, self._config
        linger_s = RETURN_S if peer.handover is not None and len(peer.contributors()[0]) > 1 else 0.0
        self.save_last_checkpoint()
        self._is_deposited = deposit_work(peer)
        handover = peer.retirement.retire() if peer.retirement is not None else None
        if handover is None:
            self._bus.emit(self._summary([]))
            on_summary()
            return False
        with contextlib.suppress(Interrupted, HomeError), self._stop.at_once():
            fetch_whole_base(peer)
        until = time.monotonic() + linger_s
        self._serve(handover, lambda: time.monotonic() < until)
        self._score(handover, scores)
        if handover.owner_lacks_result and not handover.missing_fragments:
            self._is_deposited = deposit_work(peer)  # with the scorecard, and with the fragments of other stages
        is_patient = _is_patient(config)
        waits = is_patient and handover.owner_lacks_result and not (self._stop.asked or self._is_deposited)
        if handover.is_obsolete or (waits and peer.has_model and not config.stay and handover.can_resume):
            return True
        self._bus.emit(self._summary(self._notes(handover, waits=waits), scores.card))
        on_summary()
        if waits or config.stay:
            summarized = handover.result
            self._serve(handover, lambda: config.stay or handover.owner_lacks_result, is_open_ended=True)
            self._score(handover, scores)  # the owner may have brought another result
            if summarized.signature and handover.result.final != summarized.final:  # swarm status shows the last one
                self._bus.emit(self._summary([], scores.card))
        if waits and not handover.owner_lacks_result:
            who = "this peer" if handover.is_owner else self._name(handover.owner)
            self._bus.emit(Check("result", f"{who} has the finished model", 0.0))
        if handover.tokens_elsewhere:
            self._bus.emit(
                Warning(
                    f"this peer is behind: it has the model after {handover.result.tokens:,} tokens, and the run"
                    f" was stopped at about {handover.tokens_elsewhere:,}. To get the newer model, run"
                    f" `{self._command()}` again while a friend runs theirs with --stay"
                )
            )
        return handover.is_obsolete

    def _score(self, handover: Handover, scores: SharedScorecard) -> None:
        if not handover.is_obsolete and scores.begin(handover.result.best or handover.result.final):
            with contextlib.suppress(Interrupted), self._stop.at_once():
                scores.finish()

    def _others_have_same_states(self) -> bool:
        others = [status for status in self._peer.network.directory.alive().values() if not status.leaving]
        own = self._peer.status().held()
        return all(any(status.tip(index) == tip for status in others) for index, tip in own.items())

    def _serve(self, handover: Handover, goes_on: Callable[[], bool], *, is_open_ended: bool = False) -> None:
        """Poll while `goes_on`, and while live peers need this one."""
        began = time.monotonic()
        with contextlib.suppress(Interrupted), self._stop.at_once():
            while True:
                handover.poll()
                self._report_further(handover)
                awaited = handover.awaited_peers()
                if handover.is_obsolete or not (awaited or goes_on()):
                    return
                if is_open_ended and handover.owner_lacks_result:
                    self._show(Activity("waiting", f"for {self._absent(handover)}; Ctrl+C quits"))
                elif awaited and time.monotonic() - began > QUIET_WAIT_S:
                    names = ", ".join(sorted(map(self._name, awaited))[:3])
                    self._show(Activity("waiting", f"to exchange the result with {names}; Ctrl+C quits"))
                elif is_open_ended and self._shown is not None:
                    self._show(Activity("complete"))
                time.sleep(IDLE_POLL_INTERVAL_S if is_open_ended and not awaited else HANDOVER_POLL_INTERVAL_S)

    def _report_further(self, handover: Handover) -> None:
        """Anyone can claim a further model in an open run, so its owner decides whether to take it."""
        if handover.is_owner and not self._has_reported_further and (tokens := handover.further_tokens):
            self._has_reported_further = True
            stop = f"{start_words('run')} stop{home_option(self._peer.home)}"
            self._bus.emit(
                Warning(
                    f"another peer reports {tokens:,} tokens, and your result has {handover.result.tokens:,}. If you"
                    f" trust it, end this peer, and run `{stop}` and `{self._command()}` while theirs is running"
                )
            )

    def _absent(self, handover: Handover) -> str:
        if handover.is_owner:
            return f"a peer with {format_stage(handover.missing_fragments, self._peer.blocks)} of the finished model"
        return f"{self._name(handover.owner)} to fetch the finished model"

    def _notes(self, handover: Handover, *, waits: bool) -> list[str]:
        """What the summary says about people who lack the result, or may have a further one."""
        from swarm.session.run_survey import absent_members  # imports torch

        if not handover.owner_lacks_result:
            is_open = handover.is_owner and handover.may_be_overtaken
            if is_open and (absent := absent_members(self._peer.home, self._peer.run, handover.heard_peers)):
                fetch = f"To get their model, run `{self._command()} --stay` while their peer is running."
                return [f"{absent} may have trained further.", fetch]
            return []
        if handover.is_owner:
            return [f"A part of the model is with a friend who is offline. Run `{self._command()}` at the same time."]
        if self._is_deposited:
            return [f"The finished model is in the mailbox, where {self._name(handover.owner)} gets it."]
        lacks = f"The finished model has not reached {self._name(handover.owner)} yet."
        if waits or self._config.stay:
            return [lacks, "This peer serves it until then; Ctrl+C quits."]
        return [lacks, f"To hand it over, run `{self._command()}` while their peer is running."]

    def _summary(self, notes: list[str], card: Scorecard | None = None) -> Complete:
        from swarm.participant.result.whole_base import missing_base_fragments  # imports torch

        peer, network = self._peer, self._peer.network
        assert peer.averager is not None
        is_whole = len(peer.averager.held()) == peer.run.fragments
        maddrs = [] if is_whole else [*network.maddrs[:1], *network.rendezvous.own_maddrs(located=True)]
        tokens, stays = peer.swarm_tokens(), self._config.stay
        if is_whole and missing_base_fragments(peer):
            notes = [*notes, "This peer lacks a part of the frozen base: export with --adapter or --base FOLDER."]
        return ending_of(peer.run, peer.home, tokens=tokens, swarm=maddrs, stays=stays, notes=notes, scorecard=card)

    def _name(self, peer_id: str | None) -> str:
        status, access = self._peer.alive_statuses.get(peer_id or ""), self._peer.run.access
        name = printable(status.name if status else self._peer.contributors()[1].get(peer_id or "", ""))
        if access is not None and peer_id == access.owner:
            return f"the owner ({name})" if name else "the owner"
        return name or "another peer"

    def _command(self) -> str:
        return start_words("peer") + home_option(self._peer.home)

    def _show(self, activity: Activity) -> None:
        if activity != self._shown:
            self._shown = activity
            self._bus.emit(activity)
