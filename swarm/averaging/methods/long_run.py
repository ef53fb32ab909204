"""The method of long runs: Muon inside, and outer Nesterov momentum that follows the speed-up (scaling.py).

Together, the inner and the outer step move the weights `speed_up` times as far as one peer would. The inner learning
rate rises by the fourth root of that factor, and the rest is the *gain* of the outer step: Nesterov momentum m applies
each average 1 / (1 - m) times in all. Spread over several rounds, the longer step stays stable even if results arrive a
round late, but a higher gain would follow the loss too slowly. A peer that trains alone has no outer momentum.

The schedule lowers only the inner rate, which also reduces the noise in the weights at which peers take gradients.

Within one round, each peer already reaches the minimum for norms, biases and the logits of frequent tokens, so a gain
would make them oscillate. Vectors therefore get no momentum, and the LM head only a part of it.

Contributions are not whitened, since Muon has whitened each step already.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import Tensor

from swarm.averaging.methods.base import Method, RoundResult, Stepped
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.scaling import Limits


class LongRun(Method):
    num_buffers = 1
    steps_per_squared_peer = 36
    """The critical batch size grows with the square root of the run's steps"""
    round_share = 0.05
    """Less than in a fine-tune, since momentum takes several rounds to apply an average"""
    lm_head_share = 0.25
    """The share of the momentum's step that the LM head takes"""

    @property
    def limits(self) -> Limits:
        return Limits(math.sqrt(self.run.train.steps / self.steps_per_squared_peer), self.round_share)

    def gain(self, speed_up: float) -> float:
        """The power 3/4, from square roots because `pow` is not rounded alike everywhere."""
        return math.sqrt(speed_up * math.sqrt(speed_up))

    def inner_scale(self, history: ContributorHistory) -> float:
        speed_up = self.pace.last_speed_up(history)
        return speed_up / self.gain(speed_up)

    def momentum(self, state: GlobalState, trained: Collection[int]) -> float:
        # The inner rate was chosen for the previous speed-up, so a higher one may count only from the next round on.
        speed_up = min(self.pace.last_speed_up(state.contributor_history), self.pace.speed_up(trained))
        return 1 - 1 / self.gain(speed_up)

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        beta = 0.0 if result.restart else self.momentum(state, result.trained)
        velocity = torch.add(state.buffers[0], result.average).mul_(beta)
        change = self.add_velocity(result.average, velocity, layout)
        return torch.sub(state.weights, change, out=change), (velocity,)

    def add_velocity(self, values: Tensor, velocity: Tensor, layout: FragmentLayout) -> Tensor:
        """Add each tensor's share of `velocity` to `values`, in place."""
        for slot in layout.slots:
            span = slice(slot.start, slot.start + slot.numel)
            if len(slot.shape) >= 2:
                values[span].add_(torch.mul(velocity[span], self.lm_head_share) if slot.is_lm_head else velocity[span])
        return values
