"""What a peer does after training: it saves its last checkpoint, and at the end of a run hands over the result."""

import contextlib
import dataclasses
import math
import os
import sys
import time

from swarm.config import PeerConfig
from swarm.errors import HomeError, StateError
from swarm.events import Activity, Bus, Check, Complete, Warning
from swarm.host import operations
from swarm.host.program import start_words
from swarm.peer.participant_views import StateHolder
from swarm.peer.reports.stage_map import format_stage
from swarm.peer.result.ending import Action, EndingView
from swarm.peer.result.ending_effects import PeerEffects
from swarm.peer.supervision.peer_signals import Interrupted, Stop
from swarm.peer.supervision.restart import FOLLOWING_VARIABLE
from swarm.ui.ending import ending_of, home_option
lazy from swarm.checkpoint.scores.scorecard import Scorecard
lazy from swarm.export.runtimes.gguf_export import ollama_options
lazy from swarm.peer.join.company_file import missed_end_note
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.result.agreement import ResultAgreement
lazy from swarm.peer.result.whole_base import fetch_whole_base, missing_base_fragments
lazy from swarm.peer.run_survey import absent_members

QUIET_WAIT_S = 2.0
"""Shorter waits are not reported."""
EXTENSION_S = 300.0
"""How long a friend who restarts a complete run waits for its owner, who may be starting it with a new length."""
DISK_RETRY_S = 2.0
DISK_GRACE_S = 20.0
"""How long a full disk keeps a script waiting that has asked the peer to stop."""


def is_attended(config: PeerConfig) -> bool:
    """Whether a person sees the output, and can end a wait."""
    return sys.stdout.isatty() and config.ui != "json"


def is_patient(config: PeerConfig) -> bool:
    """Return whether the peer waits for an absent person without a time limit."""
    return is_attended(config) if config.wait_for_owner == "auto" else config.wait_for_owner == "yes"


def save_last_checkpoint(peer: StateHolder, config: PeerConfig, bus: Bus, stop: Stop) -> None:
    """Wait for disk space rather than give up weights that may exist only in memory. Raises HomeError."""
    give_up_at = math.inf
    shown = ""
    while True:
        try:
            peer.write_checkpoint()
            return
        except StateError:  # the peer starts again from an intact checkpoint
            return
        except HomeError as error:
            problem = error.why
        if not peer.is_complete() and _others_have_same_states(peer):
            return
        if not peer.is_complete() and peer.is_saved:
            bus.emit(Warning(f"the last round is in no checkpoint, but its work is kept for the next start: {problem}"))
            return
        if problem != shown:
            shown = problem
            bus.emit(Activity("waiting", f"for disk space: {problem}. Ctrl+C twice gives up the newest weights"))
        if stop.asked and not is_attended(config):
            give_up_at = min(give_up_at, time.monotonic() + DISK_GRACE_S)
        if time.monotonic() >= give_up_at:
            raise HomeError(
                "the newest weights were not saved",
                why=problem,
                do="free some disk space; the same command resumes from the last checkpoint",
            )
        with operations.track():
            operations.advance()  # so that no command gives this peer up
        time.sleep(DISK_RETRY_S)


def _others_have_same_states(peer: StateHolder) -> bool:
    others = [status for status in peer.network.directory.alive().values() if not status.leaving]
    return all(any(status.tip(index) == tip for status in others) for index, tip in peer.status().held().items())


class RunEnding(PeerEffects):
    """Adds scores, messages and Ctrl+C to the ending of a language model's run. Use it on the main thread."""

    def __init__(self, participant: Participant, stop: Stop) -> None:
        super().__init__(participant)
        handover = participant.handover
        self._participant = participant
        self._config = participant.config
        self._home = participant.home
        self._bus = participant.bus
        self._stop = stop
        self._may_unload = participant.has_model and not participant.needs_model()
        self._has_returned = handover is not None and len(participant.contributors()[0]) > 1
        self._may_be_extended = handover is not None and bool(handover.result.signature)
        self._card: Scorecard | None = None
        self._summarized = EndingView(None)
        self._shown: Activity | None = None
        self._exchanging_since = time.monotonic()
        self._has_reported_further = False

    def view(self) -> EndingView:
        handover = self._peer.handover
        view = super().view()
        return dataclasses.replace(
            view,
            has_returned=self._has_returned,
            is_patient=is_patient(self._config),
            stays=self._config.stay or self._awaits_extension(view.agreement),
            can_unload=self._may_unload and handover is not None and handover.can_resume,
            is_interrupted=self._stop.asked,
        )

    def perform(self, action: Action, view: EndingView) -> None:
        agreement = view.agreement
        if agreement is not None:
            self._report_further(agreement)
            self._may_be_extended &= agreement.owner not in agreement.offers
        match action:
            case Action.SAVE:
                save_last_checkpoint(self._peer, self._config, self._bus, self._stop)
            case Action.FETCH_BASE:
                self._fetch_base()
            case Action.EXCHANGE | Action.FETCH | Action.SIGN | Action.WAIT if agreement:
                if action is Action.WAIT:
                    self._show_wait(agreement)
                with contextlib.suppress(Interrupted), self._stop.at_once():
                    super().perform(action, view)
                if action is Action.EXCHANGE and not self._stop.asked:
                    for callback in self._participant.callbacks:
                        callback.on_exchange(self._participant)
                return
            case Action.SCORE if agreement:
                self._score(agreement)
            case Action.SUMMARIZE:
                self._summarize(view)
            case Action.RESCORE if agreement:
                self._rescore(agreement)
            case Action.CONCLUDE if agreement:
                self._conclude(agreement)
            case _:
                super().perform(action, view)
        self._exchanging_since = time.monotonic()

    def _awaits_extension(self, agreement: ResultAgreement | None) -> bool:
        """Scripts expect an exit, and the members of a group are restarted for them."""
        config = self._config
        if not is_attended(config) or config.wait_for_owner == "no" or FOLLOWING_VARIABLE in os.environ:
            return False
        if agreement is None or agreement.is_owner or config.stay:
            return False
        return self._may_be_extended and agreement.elapsed_s < EXTENSION_S

    def _fetch_base(self) -> None:
        with contextlib.suppress(Interrupted, HomeError), self._stop.at_once():
            fetch_whole_base(self._peer.entry, self._peer.network, self._home, self._config.spare_disk, self._bus.emit)

    def _score(self, agreement: ResultAgreement) -> None:
        for callback in self._participant.callbacks:
            self._card = callback.score_result(agreement) or self._card

    def _summarize(self, view: EndingView) -> None:
        self._summarized = view
        if view.agreement is None:
            self._bus.emit(self._summary([]))
        else:
            notes = self._notes(view.agreement, waits=view.waits_for_owner)
            self._bus.emit(self._summary(notes, self._card))
        for callback in self._participant.callbacks:
            callback.on_summary(self._stop)

    def _rescore(self, agreement: ResultAgreement) -> None:
        self._score(agreement)
        assert self._summarized.agreement is not None
        before = self._summarized.agreement.result
        if before.signature and agreement.result.final != before.final:  # swarm status shows the last summary
            self._bus.emit(self._summary([], self._card))

    def _conclude(self, agreement: ResultAgreement) -> None:
        if self._summarized.waits_for_owner and not agreement.owner_lacks_result:
            who = "this peer" if agreement.is_owner else self._name(agreement.owner)
            self._bus.emit(Check("result", f"{who} has the finished model", 0.0))
        if agreement.is_behind_stop:
            self._bus.emit(
                Warning(
                    f"this peer is behind: it has the model after {agreement.result.tokens:,} tokens, and the run"
                    f" was stopped at about {agreement.stopped_tokens:,}. To get the newer model, run"
                    f" `{self._command()}` again while a friend runs theirs with --stay. To accept this one, use"
                    f" `{start_words('run')} stop{home_option(self._home)}` again"
                )
            )

    def _show_wait(self, agreement: ResultAgreement) -> None:
        awaited = agreement.awaited_peers() or agreement.surplus_peers()
        if self._is_serving and agreement.owner_lacks_result:
            self._show(Activity("waiting", f"for {self._absent(agreement)}; Ctrl+C quits"))
        elif self._is_serving and self._awaits_extension(agreement):
            self._show(Activity("waiting", "a few minutes, in case the owner extends the run; Ctrl+C quits"))
        elif awaited and time.monotonic() - self._exchanging_since > QUIET_WAIT_S:
            names = ", ".join(sorted(map(self._name, awaited))[:3])
            self._show(Activity("waiting", f"to exchange the result with {names}; Ctrl+C quits"))
        elif self._is_serving and self._shown is not None:
            self._show(Activity("complete"))

    def _report_further(self, agreement: ResultAgreement) -> None:
        """Anyone can claim a further model in an open run, so its owner decides whether to take it."""
        if agreement.is_owner and not self._has_reported_further and (tokens := agreement.further_tokens):
            self._has_reported_further = True
            stop = f"{start_words('run')} stop{home_option(self._home)}"
            self._bus.emit(
                Warning(
                    f"another peer reports {tokens:,} tokens, and your result has {agreement.result.tokens:,}. If you"
                    f" trust it, end this peer, and run `{stop}` and `{self._command()}` while theirs is running"
                )
            )

    def _absent(self, agreement: ResultAgreement) -> str:
        if agreement.is_owner:
            layers = format_stage(agreement.missing_fragments, self._participant.blocks)
            return f"a peer with {layers} of the finished model"
        return f"{self._name(agreement.owner)} to fetch the finished model"

    def _notes(self, agreement: ResultAgreement, *, waits: bool) -> list[str]:
        """What the summary says about people who lack the result, or may have a further one."""
        if not agreement.owner_lacks_result:
            is_open = agreement.is_owner and agreement.may_be_overtaken
            if is_open and (absent := absent_members(self._home, self._peer.run, list(agreement.offers))):
                fetch = f"To get their model, run `{self._command()} --stay` while their peer is running."
                return [f"{absent} may have trained further.", fetch]
            return []
        if agreement.is_owner:
            return [f"A part of the model is with a friend who is offline. Run `{self._command()}` at the same time."]
        if self._is_deposited:
            return [f"The finished model is in the mailbox, where {self._name(agreement.owner)} gets it."]
        lacks = f"The finished model has not reached {self._name(agreement.owner)} yet."
        if missed := missed_end_note(self._peer.entry.store, is_running=True):
            return [f"{missed[0].upper()}{missed[1:]}."]
        if waits or self._config.stay:
            return [lacks, "This peer serves it until then; Ctrl+C quits."]
        return [lacks, f"To hand it over, run `{self._command()}` while their peer is running."]

    def _summary(self, notes: list[str], card: Scorecard | None = None) -> Complete:
        peer = self._peer
        network = peer.network
        assert peer.run_view is not None
        is_whole = len(peer.run_view.held()) == peer.run.fragments
        maddrs = [] if is_whole else [*network.maddrs[:1], *network.rendezvous.own_maddrs(located=True)]
        tokens = peer.run_view.swarm_tokens()
        stays = self._config.stay
        if is_whole and missing_base_fragments(peer.entry):
            notes = [*notes, "This peer lacks a part of the frozen base: export with --adapter or --base FOLDER."]
        for callback in self._participant.callbacks:
            notes = [*notes, *callback.summary_notes()]
        return ending_of(
            peer.run,
            self._home,
            tokens=tokens,
            swarm=maddrs,
            stays=stays,
            notes=notes,
            scorecard=card,
            ollama_options=ollama_options(peer.run, peer.entry.base_folder),
        )

    def _command(self) -> str:
        return start_words("peer") + home_option(self._home)

    def _show(self, activity: Activity) -> None:
        if activity != self._shown:
            self._shown = activity
            self._bus.emit(activity)
