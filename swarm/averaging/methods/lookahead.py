"""This is the method of new long runs. With the outer step of long_run.py, it gives peers fresher weights for the same
bytes.

Rounds have one bit per value, and are more frequent. The larger quantization error stays in the working weights, so a
peer does not learn again what it has not sent yet. Fragments are smaller and travel one after the other
(`staggers_rounds`), so a result is only a fraction of a round late.

Between two results, the global weights are already bound to move on by the outer momentum. A peer therefore trains
where they will be on average, half of that step ahead. Moving there with each inner step would cost a GPU a copy of
the momentum, and learned no more in a trial. `scripts/bench.py worth` measures the method.
"""

lazy from torch import Tensor

from swarm.averaging.methods.long_run import LongRun, RoundDefaults
lazy from swarm.averaging.state.global_state import GlobalState
lazy from swarm.averaging.state.layout import FragmentLayout


class Lookahead(LongRun):
    """Trains ahead of the global weights, where the outer momentum is about to take them."""

    rounds = RoundDefaults(bits=1, fewest_steps=8, most_steps=19, usual_count=6250, highest_count=25_000)
    """After compression, one bit has 0.64 times the bytes of two."""
    rounds_ahead = 0.5

    def merge_base(self, state: GlobalState, layout: FragmentLayout) -> Tensor:
        """Return the weights from which this peer trains, and against which its drift is measured.

        Args:
            state: The fragment's global weights and outer momentum.
            layout: Tells which tensors the momentum moves.

        Returns:
            A new tensor with the global weights, moved on by `rounds_ahead` steps of the momentum.
        """
        weights = state.weights[:]
        velocity = state.buffers[0][:]
        return self.add_velocity(weights, velocity, layout, times=-self.rounds_ahead)
