"""Attaches evaluation to a peer: it validates the model during training, and scores the result of the run."""

import contextlib

from swarm.peer.callbacks import Departure, PeerCallback
from swarm.peer.supervision.peer_signals import Interrupted, Stop
lazy from swarm.checkpoint.scores.scorecard import Scorecard
lazy from swarm.evaluation.online.score_exchange import ScoreExchange
lazy from swarm.evaluation.online.shared_scorecard import SharedScorecard
lazy from swarm.evaluation.online.validator import Validator
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.result.agreement import ResultAgreement


class EvaluationCallback(PeerCallback):
    """It measures nothing before `on_join`, and so nothing for a participant that no `Peer` runs."""

    modules = ("swarm.evaluation.online.validator",)

    def __init__(self) -> None:
        self._validator: Validator | None = None

    def on_join(self, participant: Participant, stop: Stop) -> None:
        self._stop = stop
        self._scorecard = SharedScorecard(participant)
        self._members = ScoreExchange(participant.entry, participant.network, participant.bus)
        plan = participant.plan
        self._members.start(participant.name, reads_text=plan is None or plan.fragment_span[0] == 0)
        self._validator = Validator(participant, self._scorecard.evaluator, stop=stop)

    def on_train_begin(self, participant: Participant) -> None:
        if self._validator is not None:
            self._validator.start()

    def before_leave(self, participant: Participant, departure: Departure) -> None:
        if self._validator is not None and departure.pause and not departure.goal:
            self._validator.abandon()

    def after_leave(self, participant: Participant, departure: Departure) -> None:
        validator = self._validator
        if validator is not None and departure.goal and participant.handover is None:
            validator.start()  # A peer that has joined a complete run has not trained.
            with contextlib.suppress(Interrupted), self._stop.at_once():
                validator.finish()
                self._members.wait_for_final_scores(participant.swarm_tokens() if participant.is_complete() else None)
        self.close(participant)

    def score_result(self, agreement: ResultAgreement) -> Scorecard | None:
        result = agreement.result
        if not agreement.is_obsolete and self._scorecard.begin(result.best or result.final):
            with contextlib.suppress(Interrupted), self._stop.at_once():
                self._scorecard.finish()
        return self._scorecard.card

    def close(self, participant: Participant) -> None:
        if self._validator is not None:
            self._validator.close()
            self._validator = None
