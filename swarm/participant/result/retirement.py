"""Turns a training peer into one that serves the result of its run."""

from __future__ import annotations

from swarm.averaging.averager import Averager
from swarm.averaging.commits.context import Context
from swarm.averaging.state.global_state import GlobalState
from swarm.participant.node import Node, PeerPhase
from swarm.participant.report import missing_fragments
from swarm.participant.result.handover import Handover, resumable_result
from swarm.participant.result.own_result import propose_result
from swarm.participant.result.result_exchange import ResultExchange
from swarm.participant.result.stored_weights import StoredWeights
from swarm.train.storage.result_file import RunResult


class Retirement:
    def __init__(self, node: Node) -> None:
        self._node, self._entry, self._network = node, node.entry, node.network
        self._exchange = ResultExchange(node.run, node.network)
        self.handover: Handover | None = None
        """Set once the peer has retired"""

    def resume(self) -> None:
        """Serve the stored result of a complete run, unless other peers know that its owner has continued it."""
        if (result := resumable_result(self._entry.run, self._entry.folder)) is None:
            return
        handover = self._serve(result, self._node.context())
        self._node.follow_amendments(handover.server)
        if handover.is_obsolete or not handover.server.held():
            self.handover = self._node.averager = self._exchange.own = None
            self._node.phase = PeerPhase.ACTIVE
        elif not result.is_whole and len(states := self._final_states(handover.server)) == len(result.final):
            whole = propose_result(self._entry.run, self._entry.folder, states, amendment=result.amendment)
            self._node.follow_amendments(self._serve(whole, handover.server.context).server)

    def retire(self) -> Handover | None:
        """Stop averaging, and propose a result. Call it when the run is complete and its last checkpoint is written.
        Returns None at a peer without a seat, since a large swarm cannot send its model to everyone."""
        run, averager = self._entry.run, self._node.averager
        if self.handover is not None or averager is None:
            return self.handover
        is_dormant = averager.standby.is_dormant()
        if is_dormant and (run.access is None or run.access.owner != self._network.peer_id):
            return None
        self._network.run(averager.stop())
        states, amendment = [] if is_dormant else self._final_states(averager), averager.changes().number
        return self._serve(propose_result(run, self._entry.folder, states, amendment=amendment), averager.context)

    def _final_states(self, averager: Averager) -> list[GlobalState]:
        """The held states. The owner adds its spare copies of the fragments whose holders have left."""
        run, states, changes = self._entry.run, averager.states(), averager.changes()
        if len(states) == run.fragments or run.access is None or run.access.owner != self._network.peer_id:
            return states
        missing = missing_fragments(run.fragments, averager.held(), self._network.directory.alive())
        spares = [
            spare
            for spare in StoredWeights(run, self._entry.folder).spares()
            if spare.fragment in missing
            and (spare.tokens or not any(state.tokens for state in states))  # initial weights do not fit trained ones
            and spare.control.changes.rollback_number == changes.rollback_number
            and (changes.is_stopped or spare.tokens >= averager.total_tokens())
        ]
        return sorted([*states, *spares], key=lambda state: state.fragment)

    def _serve(self, result: RunResult, context: Context) -> Handover:
        self.handover = Handover(
            result, context, self._exchange, self._network, self._entry.folder, spare_disk=self._node.config.spare_disk
        )
        self._node.averager, self._node.phase = self.handover.server, PeerPhase.STOPPED
        return self.handover
