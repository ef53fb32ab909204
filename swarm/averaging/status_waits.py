"""Holds the gate while the statuses of other peers show that this one's work would be in vain."""

from collections.abc import Mapping

from swarm.averaging.catch_up.sources import Sources
from swarm.averaging.gate import Gate, Reason
from swarm.averaging.held import HeldFragments
from swarm.averaging.lead import OVERDUE_TEXT, stalled_stages
from swarm.network.wire.records import Status

UNTRUSTED_TEXT = (
    "for a known peer with the newest weights, since those that this one joined through are gone. To trust another"
    " peer, start again with its join command"
)


class StatusWaits:
    """Waits for stalled stages, and for a trusted holder. It runs on the network's event loop."""

    def __init__(self, gate: Gate, held: HeldFragments, sources: Sources) -> None:
        self._gate = gate
        self._held = held
        self._sources = sources
        self._lacks_trusted_holder = False
        self.stalled_stages: set[str] = set()
        """These peers hold other layers, and wait for a round."""

    def review(self, statuses: Mapping[str, Status]) -> None:
        """Decide anew whom to wait for, from the statuses of the live peers."""
        self._lacks_trusted_holder = any(map(self._sources.lacks_trusted_holder, self._held.followed_states()))
        self.stalled_stages = stalled_stages(statuses, self._held.served())
        self.update_gate(statuses)

    def update_gate(self, statuses: Mapping[str, Status]) -> None:
        """Wait only while the peers that have caused it are alive. Call it regularly, since they may fall silent."""
        self._gate.hold_if(self._lacks_trusted_holder and bool(statuses), Reason.UNTRUSTED_PEERS, UNTRUSTED_TEXT)
        self._gate.hold_if(not self.stalled_stages.isdisjoint(statuses), Reason.STALLED_STAGE, OVERDUE_TEXT)
