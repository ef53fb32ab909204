"""How a warning names another peer, and what it tells the owner of the run to do about it."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Status
from swarm.units import printable


@dataclass(frozen=True)
class PeerNames:
    statuses: Callable[[], Mapping[str, Status]] = dict
    owner: str | None = None
    """The id of this peer if it is the owner's"""

    def of(self, peer_id: str) -> str:
        """The name that its user chose, and the end of its id, since names need not be unique."""
        status = self.statuses().get(peer_id)
        name = printable(status.name) if status is not None else ""
        return f"{name or friendly_name(peer_id)} ({peer_id[-6:]})"

    def remedy(self, peer_id: str) -> str:
        """The last sentence of a warning about that peer. It is empty unless this peer's user can remove it."""
        if self.owner in (None, peer_id):
            return ""
        return f". To go on without that peer: swarm remove {peer_id}"


UNKNOWN_NAMES = PeerNames()
