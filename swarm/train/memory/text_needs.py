"""What a peer's text means for the fragments that it may hold.

Only a peer with fragment 0 reads text. Unless it holds the whole model, it sends its token ids to the later stages.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from swarm.network.wire.records import Status


@dataclass(frozen=True)
class TextNeeds:
    missing_option: str = ""
    """Without this option, the peer may not read the run's text"""
    is_own: bool = False
    """See `PlacedPeer.has_own_text`"""
    is_unshared: bool = False
    """It reads rows that are neither public nor a part of the shared text"""
    has_consent: bool = False
    """Its user lets those rows pass through anybody's stages"""
    own_peers: frozenset[str] = frozenset()
    """The peers that one command has started on this machine, including this one; empty if it has started only one"""

    @property
    def stays_home(self) -> bool:
        """Whether only this peer and `own_peers` may see its rows."""
        return self.is_unshared and not self.has_consent

    @property
    def option_for_first_stage(self) -> str:
        """The option without which a running stage does not move to fragment 0; empty if it may."""
        return self.missing_option or ("--text-through-stages" if self.stays_home and not self.own_peers else "")

    def partners(self, statuses: Mapping[str, Status]) -> Mapping[str, Status]:
        """The peers with which this one divides the model. Own peers must cover it without anybody else."""
        if not (self.stays_home and self.own_peers):
            return statuses
        return {peer_id: status for peer_id, status in statuses.items() if peer_id in self.own_peers}


PUBLIC_TEXT = TextNeeds()
