"""The states that a peer has on disk, found by their digests.

Checkpoints, snapshots for other peers and finished downloads have one layout, so each serves for the others: as the
source of a download, the target of a rollback, or the point from which another history is replayed.
"""

from typing import NamedTuple

from swarm.averaging.state.global_state import GlobalState
from swarm.host.spool import Spool
from swarm.network.wire.records import Tip

SNAPSHOT_PREFIX = "snapshot-"
PARTIAL_PREFIX = "partial-"


class StateFile(NamedTuple):
    spool: Spool
    name: str
    start: int
    """The position of its first chunk"""
    digest: str


class SavedStates:
    """This class saves nothing; see train/storage/saved_files.py. Methods may take long, and names are the spool's."""

    header_bytes = 0
    """The position of the first chunk in the file of a download"""

    def tips(self, fragment: int) -> list[Tip]:
        return []

    def open(self, like: GlobalState, digest: str) -> GlobalState | None:
        """The verified state of the same fragment with this digest, if there is one. It takes no memory."""
        return None

    def save(self, name: str, state: GlobalState) -> GlobalState:
        """Returns the same state, which takes no memory. Raises OSError."""
        return state

    def file_at(self, path: str) -> StateFile | None:
        """None if the file no longer exists, or has no readable header."""
        return None

    def complete(self, name: str, state: GlobalState) -> None:
        """Turn the file of a download, which has all chunks of `state`, into a saved state. Raises OSError."""
