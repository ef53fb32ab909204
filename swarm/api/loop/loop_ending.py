"""The end of a complete run in a training script, which agrees with the live peers but waits for no absent one."""

from __future__ import annotations

from dataclasses import replace

from swarm.api.loop.messages import Messages
from swarm.averaging.state.credit import OTHERS
from swarm.participant.result.agreement import Agreement
from swarm.participant.result.ending import Action, EndingView
from swarm.participant.result.handover import resumable_result
from swarm.peer.ending.ending_effects import PeerEffects
from swarm.peer.participant_views import ResultHolder


class LoopEnding(PeerEffects):
    def __init__(self, peer: ResultHolder, messages: Messages) -> None:
        super().__init__(peer)
        self._messages = messages
        self._stored = resumable_result(peer.run, peer.entry.store)
        self._is_saved = False

    def view(self) -> EndingView:
        # A script that only loads the signed result should not wait for callers.
        return replace(super().view(), has_returned=self._stored is not None and not self._stored.signature)

    def perform(self, action: Action, view: EndingView) -> None:
        match action:
            case Action.SAVE:
                problem = self._peer.write_checkpoint()
                self._is_saved = problem is None
                self._messages.saved(problem)
            case Action.PROPOSE if not self._is_saved:
                pass  # results are served from disk, and the script gets its weights from memory
            case Action.SUMMARIZE:
                self._summarize(view)
            case _:
                super().perform(action, view)

    def _summarize(self, view: EndingView) -> None:
        agreement = view.agreement
        if agreement is None or agreement.is_behind_stop:
            self._messages.complete_but_unconfirmed()
        elif agreement.owner_lacks_result:
            self._messages.complete_without(self._name(agreement.owner), is_deposited=view.is_deposited)
        else:
            self._messages.complete(absent=self._absent(agreement) if self._stored is None else [])

    def _absent(self, agreement: Agreement) -> list[str]:
        """The names of the contributors that were not seen with the final weights."""
        directory = self._peer.network.directory
        statuses = directory.silent() | directory.alive()
        served = {peer_id for peer_id, status in statuses.items() if agreement.has_final_states(status)}
        credit, _ = self._peer.contributors()
        return sorted({self._name(one) for one in credit.keys() - {*served, agreement.me, agreement.owner, OTHERS}})
