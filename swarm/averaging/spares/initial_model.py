"""What spare copies and rebuilt fragments need to know of the model with which a run began."""

from typing import Protocol

from swarm.averaging.state.global_state import GlobalState


class InitialModel(Protocol):
    def blocks_at(self) -> str:
        """Return the name of the model's list of blocks, such as transformer.h."""

    def open_state(self, fragment: int) -> GlobalState | None:
        """Read version 0 of a fragment without other peers, if that is possible. This may take long."""
