"""Takes the place of a peer's averager once its run is complete: serves states from disk, and takes part in no round.

To other peers it looks like a holder that is leaving, so they catch up with it in the usual way.
"""

import asyncio
from collections.abc import Sequence

from swarm.averaging.catch_up.amendment_exchange import AmendmentExchange
from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.catch_up.latecomers import Latecomers
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.context import RoundContext
from swarm.averaging.handlers import RequestHandlers
from swarm.averaging.held import HeldFragments
from swarm.averaging.run_view import RunView
from swarm.averaging.state.control import Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import Duty


class ResultServer(RunView):
    """Serves a complete run's result. Its request handlers replace those of an earlier averager, and answer from it as
    from `StoredStates`. Create it on the network's event loop."""

    def __init__(self, context: RoundContext, final: Checkpoint, best: Sequence[GlobalState]) -> None:
        self.context = context
        self.duty: Duty = "training"
        """The duty that the peer's status reports"""
        self._held = HeldFragments(context)
        """It stays empty, since this peer takes part in no round."""
        self._held.is_serving = True
        self.serve(final, best)
        synchronizer = Synchronizer(context, self._held)
        self.amendment_exchange = AmendmentExchange(context, synchronizer, self._held)
        RequestHandlers(context, self._held, self, Latecomers(), synchronizer.backlog).register()
        context.states.resize([])  # frees the buffers of rounds

    @classmethod
    async def create(cls, context: RoundContext, final: Checkpoint, best: Sequence[GlobalState]) -> ResultServer:
        return cls(context, final, best)

    @property
    def is_serving(self) -> bool:
        return self._held.is_serving

    def serve(self, final: Checkpoint, best: Sequence[GlobalState]) -> None:
        """Serve these final and best states. Any thread may call it."""
        histories = {state.fragment: CommitHistory() for state in final.states}
        for state in final.states:
            histories[state.fragment].remember(final.commits.get(state.fragment, ()), state.version, state.digest)
            histories[state.fragment].saw(state.version, state.digest)
        self._final = final.states
        self._best = best
        self._histories = histories
        self.duty = "training"  # a surplus peer has got the model

    def has(self, fragment: int) -> bool:
        return fragment in self._histories

    def history(self, fragment: int) -> CommitHistory:
        return self._histories[fragment]

    async def donor(self, fragment: int) -> Donor:
        states = [state for state in (*self._final, *self._best) if state.fragment == fragment]
        return Donor(states.copy, asyncio.get_running_loop().time)

    async def stop(self) -> None:
        self._held.is_serving = False
        await cancel_and_wait(list(self.context.tasks))

    def states(self) -> list[GlobalState]:
        return self._final

    def pending(self) -> list[int]:
        return [0] * len(self.tips())

    def abstains(self) -> list[int]:
        """The fragments in which this peer abstains: those that an early stop has cut short. Its votes would otherwise
        take a friend who has trained further back to its versions (F5)."""
        return [state.fragment for state in self._final if state.tokens < self.total_tokens()]

    def changes(self) -> Changes:
        return self.context.amendments.newest_changes(self._final)

    def swarm_tokens(self) -> int:
        return min((state.tokens for state in self._final), default=0)

    def estimated_tokens(self) -> int:
        return self.swarm_tokens()

    def is_complete(self) -> bool:
        return True
