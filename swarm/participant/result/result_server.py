"""Takes the place of a peer's averager once its run is complete: serves states from disk, and takes part in no round.

To other peers it looks like a holder that is leaving, so they catch up with it in the usual way.
"""

import asyncio
from collections.abc import Sequence

from swarm.averaging.averager import Averager
from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.commits.context import Context
from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.spares.serving import SpareCopies
from swarm.averaging.state.global_state import GlobalState
from swarm.network.wire.records import Spare
from swarm.train.storage.checkpoint import Checkpoint


class _ServedStates(SpareCopies):
    """The request handlers answer from these, as for any fragment that a peer has but does not train."""

    def __init__(self, final: Checkpoint, best: Sequence[GlobalState]) -> None:
        self._states = {
            state.fragment: [state, *(other for other in best if other.fragment == state.fragment)]
            for state in final.states
        }
        self._histories = {state.fragment: CommitHistory() for state in final.states}
        for state in final.states:
            self._histories[state.fragment].remember(final.commits.get(state.fragment, ()), state.version, state.digest)
            self._histories[state.fragment].saw(state.version, state.digest)

    @property
    def room_bytes(self) -> int:
        return 0

    def announced(self) -> list[Spare]:
        return []

    def has(self, fragment: int) -> bool:
        return fragment in self._states

    def history(self, fragment: int) -> CommitHistory:
        return self._histories[fragment]

    async def donor(self, fragment: int) -> Donor:
        return Donor(lambda: self._states[fragment], asyncio.get_running_loop().time)


class ResultServer(Averager):
    """Its request handlers replace those of an earlier averager."""

    @classmethod
    async def create(cls, context: Context, final: Checkpoint, best: Sequence[GlobalState]) -> ResultServer:
        server = cls(context, {}, {}, {})
        server.serve(final, best)
        server.leaving = server.is_serving = True
        return server

    def serve(self, final: Checkpoint, best: Sequence[GlobalState]) -> None:
        self._final, self.spares = final.states, _ServedStates(final, best)
        self.standby.duty = "training"  # a surplus peer has got the model

    def states(self) -> list[GlobalState]:
        return self._final

    def held(self) -> list[int]:
        return [state.fragment for state in self._final]

    def pending(self) -> list[int]:
        return [0] * len(self.tips())

    def abstains(self) -> list[int]:
        """After an early stop, or its votes would take a friend who has trained further back to its versions (F5)."""
        return [state.fragment for state in self._final if state.tokens < self.total_tokens()]

    def is_complete(self) -> bool:
        return True

    def _followed_states(self) -> list[GlobalState]:
        return []
