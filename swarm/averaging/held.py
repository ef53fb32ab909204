"""The fragments that a peer holds, and how far it takes part in their rounds."""

from collections.abc import Iterable

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.context import RoundContext
from swarm.averaging.fragment import FragmentAverager
from swarm.averaging.state import vectors
from swarm.averaging.state.global_state import GlobalState
from swarm.network.wire.records import Tip


class HeldFragments(dict[int, FragmentAverager]):
    """Maps the index of each fragment to its averager, from the start of its download until its removal.

    The parts of an `Averager` share one. It changes on the network's event loop, and any thread may read it."""

    def __init__(self, context: RoundContext) -> None:
        super().__init__()
        self._context = context
        self._follows_rounds = True
        self.is_serving = False
        """Whether this peer has the swarm's state, and answers other peers."""
        self.is_leaving = False
        """Whether this peer has stopped training for good, so that its drift goes into a round at once."""

    def follow_rounds(self, follows: bool) -> None:
        """Record whether this peer applies the commits of its fragments. A dormant peer does not."""
        self._follows_rounds = follows

    def ready(self) -> list[FragmentAverager]:
        """Return the fragments that are served and averaged, in their order in the run."""
        fragments = sorted(self.copy().items())  # the network's thread may add or remove one meanwhile
        return [fragment for _, fragment in fragments if fragment.lifecycle.takes_part]

    def served(self) -> list[int]:
        """Return the indices of the `ready` fragments."""
        return [fragment.index for fragment in self.ready()]

    def states(self) -> list[GlobalState]:
        """Return the states of the `ready` fragments."""
        return [fragment.ledger.state for fragment in self.ready()]

    def followed_states(self) -> list[GlobalState]:
        """Return the states that a rollback applies to. A dormant peer downloads newer ones when it is admitted."""
        return self.states() if self._follows_rounds else []

    def appliers(self) -> list[CommitApplier]:
        """Return the appliers of all fragments, including those that are still being downloaded."""
        return [fragment.applier for fragment in self.values()]

    def tips(self) -> list[Tip | None]:
        """Return the tips for this peer's status. There are none while it is joining."""
        return tips_of(self.states(), self._context.run.fragments) if self.is_serving else []

    def has_room_for(self, fragment: int) -> bool:
        """Return whether there is memory for a round of this fragment, in addition to those in progress.

        A peer that is alone on a CPU has no line to keep busy, so it takes the rounds of large fragments one by one."""
        others = [held for index, held in self.items() if index != fragment and held.rounds.is_in_round()]
        if any(held.applier.layout.numel > vectors.SMALL_VALUES for held in others) and self._context.keeps_step():
            return False
        return len(others) < self._context.retention.max_rounds


def tips_of(states: Iterable[GlobalState], num_fragments: int) -> list[Tip | None]:
    """Return one tip for each fragment of the run, or None where `states` lack it. No states give an empty list."""
    tips = {state.fragment: Tip(version=state.version, digest=state.digest, tokens=state.tokens) for state in states}
    return [tips.get(index) for index in range(num_fragments)] if tips else []
