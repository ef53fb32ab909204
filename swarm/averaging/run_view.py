"""What a peer knows of its run's states and length: from its averager, and after the end from its result's server."""

from typing import Protocol

from swarm.averaging.catch_up.amendment_exchange import AmendmentExchange
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions import finality
from swarm.averaging.held import tips_of
from swarm.averaging.state.control import Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.network.wire.records import Tip


class RunView(Protocol):
    """What a participant shows of its run, during training and after it. `Averager` describes the abstract methods."""

    context: RoundContext
    amendment_exchange: AmendmentExchange

    @property
    def is_serving(self) -> bool: ...
    def states(self) -> list[GlobalState]: ...
    def pending(self) -> list[int]: ...
    def abstains(self) -> list[int]: ...
    def changes(self) -> Changes: ...
    def swarm_tokens(self) -> int: ...
    def estimated_tokens(self) -> int: ...
    def is_complete(self) -> bool: ...
    async def stop(self) -> None: ...

    def held(self) -> list[int]:
        """The fragments that this peer serves, in their order in the run."""
        return [state.fragment for state in self.states()]

    def tips(self) -> list[Tip | None]:
        """One tip for each fragment of the run, None where it is not held. The list is empty while this peer holds
        none, or is joining."""
        return tips_of(self.states(), self.context.run.fragments) if self.is_serving else []

    def total_tokens(self) -> int:
        """The length of the run, with `changes`."""
        return finality.total_tokens(self.context.run, self.changes())
