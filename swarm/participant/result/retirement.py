"""Turns a training peer into one that serves the result of its run."""

from __future__ import annotations

from swarm.averaging.commits.context import Context
from swarm.participant.node import Node, PeerPhase
from swarm.participant.result.handover import Handover, resumable_result
from swarm.participant.result.own_result import propose_result
from swarm.participant.result.result_exchange import ResultExchange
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
        states, amendment = [] if is_dormant else averager.states(), averager.changes().number
        return self._serve(propose_result(run, self._entry.folder, states, amendment=amendment), averager.context)

    def _serve(self, result: RunResult, context: Context) -> Handover:
        self.handover = Handover(
            result, context, self._exchange, self._network, self._entry.folder, spare_disk=self._node.config.spare_disk
        )
        self._node.averager, self._node.phase = self.handover.server, PeerPhase.STOPPED
        return self.handover
