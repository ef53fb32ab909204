"""Attaches the members' own texts to a peer: it declares its text, keeps pace with the others, and announces pauses."""

import math
from typing import Any

from swarm.config import PeerConfig
from swarm.config.peer import TEXT_TIMEOUT_S
from swarm.config.texts import balances_texts
from swarm.errors import ConfigError, SwarmError
from swarm.events import Check
from swarm.home.home import Home
from swarm.host.program import print_stderr
from swarm.peer.callbacks import Departure, PeerCallback
from swarm.peer.result.run_ending import is_patient
from swarm.peer.supervision.peer_signals import Stop
from swarm.private_data.hours_check import HoursWatch, hours_note
from swarm.private_data.pause_notice import PauseNotice
lazy from swarm.data.base.text_stream import TextStream
lazy from swarm.peer.data.peer_text import PeerText
lazy from swarm.peer.data.text_source import TextSource
lazy from swarm.peer.hours.resting import RestingPeer
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.participant import BaseParticipant
lazy from swarm.private_data.late_texts import LateTexts
lazy from swarm.private_data.member_text import MemberText
lazy from swarm.private_data.text_balance import TextBalance

HOURS_POLL_S = 2.0
NO_BALANCE = "an open run weights each text by its peer's speed, so the model can neglect one; a private run does not"


class PrivateDataCallback(PeerCallback):
    modules = ("swarm.private_data.member_text", "swarm.private_data.text_balance", "swarm.private_data.late_texts")

    def __init__(self) -> None:
        self.text: MemberText | None = None
        """It is None unless the run balances its members' texts."""
        self.balance: TextBalance | None = None
        """It is set when such a run begins to train."""
        self._late_texts: LateTexts | None = None
        self._pause_notice: PauseNotice | None = None
        self._hours_watch: HoursWatch | None = None

    # -- Before the peer has joined -----------------------------------------------------------------------------------

    def on_launch(self, config: PeerConfig) -> None:
        if note := hours_note(config):
            print_stderr(f"warning: {note}")

    def on_rest(self, resting: RestingPeer) -> None:
        watch = self._hours_watch = HoursWatch(resting.store, resting.bus)

        async def compare_hours() -> None:
            watch.poll(resting.network.peer_id, resting.statuses())

        if balances_texts(resting.run):
            resting.repeat(compare_hours, HOURS_POLL_S)

    def on_pause(self, home: Home, run_id: str | None, until: float) -> None:
        if self._pause_notice is None:
            self._pause_notice = PauseNotice(home, run_id)
        self._pause_notice.update(until)

    def on_join_failed(self) -> None:
        if self._pause_notice is not None:
            self._pause_notice.withdraw()

    def on_exit(self, config: PeerConfig, stop: Stop, error: BaseException | None) -> None:
        if self._pause_notice is not None:
            self._pause_notice.close()

    # -- Join ---------------------------------------------------------------------------------------------------------

    def prepare_text(self, participant: Participant) -> TextSource | None:
        if not balances_texts(participant.run):
            return None
        if participant.config.finish_without_absent and not participant.is_owner:
            raise ConfigError(
                "--finish-without-absent cannot be used",
                why="only the owner of the run can choose that",
                do="leave it out; the owner can end a wait with swarm run without NAME",
            )
        self.text = MemberText(participant.entry, participant.bus)
        return None

    def on_text_open(self, participant: BaseParticipant, text: PeerText, stream: TextStream) -> TextStream:
        if self.text is not None:
            return self.text.declare_and_pace(text, stream)
        run = participant.run
        if run.train.epochs and not run.is_private and text.has_own:
            participant.bus.emit(Check("texts", NO_BALANCE, 0.0))
        return stream

    def on_join(self, participant: Participant, stop: Stop) -> None:
        self._late_texts = LateTexts(participant, participant.home, participant.bus, stays=participant.config.stay)
        if participant.is_complete():
            if self.text is not None:
                self.text.is_offered = True
            self._late_texts.offer(stop)

    # -- Train --------------------------------------------------------------------------------------------------------

    def before_train(self, participant: Participant) -> None:
        if self.text is None or participant.averager is None:
            return
        config = participant.config
        timeout_s = config.text_timeout_s or TEXT_TIMEOUT_S
        self.balance = TextBalance(
            participant.averager,
            self.text.pacer,
            self.text,
            participant.entry.store,
            status=participant.status,
            membership=participant.network.membership,
            finish_after_s=timeout_s if config.finish_without_absent else math.inf,
        )
        participant.run_while_training(self.balance.run_forever())

    def on_tick(self, participant: Participant) -> None:
        if self.balance is not None:
            network = participant.network
            self._hours_watch = self._hours_watch or HoursWatch(participant.entry.store, participant.bus)
            self._hours_watch.poll(network.peer_id, participant.alive_statuses | network.directory.resting())

    def status_fields(self, participant: Participant) -> dict[str, Any]:
        if self.text is None or participant.text is None:
            return {}
        if self.balance is None:
            return self.text.offered_fields()
        text = participant.text
        span = participant.role.span()
        stage = participant.role.placement().get("target") or span
        is_later_stage = stage is not None and stage[0] > 0
        fields: dict[str, Any] = {"presence": self.balance.presence(is_unreadable=is_later_stage and text.has_own)}
        if span and span[0] == 0 and text.is_open:
            fields["pace"] = self.balance.pace().model_copy(update={"cut_tokens": text.cut_tokens})
        return fields

    def diagnostics(self, participant: Participant) -> dict[str, Any]:
        return {} if self.balance is None else self.balance.diagnostics()

    def sole_share(self) -> float:
        return 0.0 if self.balance is None else self.balance.sole_share()

    def awaits_member(self) -> bool:
        return self.balance is not None and bool(self.balance.awaited)

    def overdue(self, participant: Participant) -> SwarmError | None:
        return None if self.balance is None else self.balance.overdue(text_timeout_s(participant.config))

    # -- Leave and finish ---------------------------------------------------------------------------------------------

    def before_leave(self, participant: Participant, departure: Departure) -> None:
        if self.balance is not None and departure.will_return:
            self.balance.announce_pause(departure.pause_until)

    def on_leave(self, participant: Participant) -> None:
        if self.balance is not None and not participant.is_complete():
            self.balance.warn_before_leaving()

    def after_leave(self, participant: Participant, departure: Departure) -> None:
        if self._late_texts is not None and participant.is_complete():
            self._late_texts.remember()

    def needs_model(self, participant: Participant) -> bool:
        """Only a peer with a model can offer a text that has come after the end."""
        if self._late_texts is None:
            return participant.entry.store.late_text.exists()
        return self._late_texts.is_own_late

    def on_exchange(self, participant: Participant) -> None:
        if self._late_texts is not None:
            self._late_texts.take()

    def summary_notes(self) -> list[str]:
        return [] if self._late_texts is None else self._late_texts.notes()


def text_timeout_s(config: PeerConfig) -> float:
    """Return how long a peer waits for a member whose text the run needs."""
    return config.text_timeout_s or (math.inf if is_patient(config) else TEXT_TIMEOUT_S)
