"""How a run with `averaging.long_run` turns its speed-up (scaling.py) into learning rates and outer momentum.

Together, the inner and the outer step move the weights `speed_up` times as far as one peer would. The inner learning
rate rises by the fourth root of that factor, and the rest is the *gain* of the outer step: Nesterov momentum m applies
each average 1 / (1 - m) times in all. Spread over several rounds, the longer step stays stable even if results arrive a
round late, but a higher gain would follow the loss too slowly. A peer that trains alone has no outer momentum.

The schedule lowers only the inner rate, which also reduces the noise in the weights at which peers take gradients.

Within one round, each peer already reaches the minimum for norms, biases and the logits of frequent tokens, so a gain
would make them oscillate. Vectors therefore get no momentum, and the LM head only a part of it.

The outer step uses only the basic operations of IEEE 754, which give the same bits everywhere (I1).
"""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import Tensor

from swarm.averaging.state import scaling
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.config import RunConfig

LM_HEAD_SHARE = 0.25
"""The share of the momentum's step that the LM head takes"""


def inner_rate_scale(run: RunConfig, history: ContributorHistory) -> float:
    """The factor on the scheduled learning rate: the part of the speed-up that the outer step does not provide."""
    speed_up = scaling.last_speed_up(run, history)
    return speed_up / _gain(speed_up)


def momentum(run: RunConfig, state: GlobalState, tokens: Collection[float]) -> float:
    """The outer momentum of the commit that follows `state` and has these token counts."""
    # The inner rate was chosen for the previous speed-up, so a higher one may count only from the next round on.
    speed_up = min(scaling.last_speed_up(run, state.contributor_history), scaling.speed_up_of(run, tokens))
    return 1 - 1 / _gain(speed_up)


def _gain(speed_up: float) -> float:
    """The power 3/4, from square roots because `pow` is not rounded alike everywhere."""
    return math.sqrt(speed_up * math.sqrt(speed_up))


def nesterov_step(
    layout: FragmentLayout, weights: Tensor, velocity: Tensor, average: Tensor, *, beta: float
) -> tuple[Tensor, Tensor]:
    """The weights and the velocity after the step; all are fp32 [numel]. Overwrites `average`."""
    velocity = torch.add(velocity, average).mul_(beta)
    for slot in layout.slots:
        if len(slot.shape) < 2:
            continue
        span = slice(slot.start, slot.start + slot.numel)
        extra = torch.mul(velocity[span], LM_HEAD_SHARE) if slot.is_lm_head else velocity[span]
        average[span].add_(extra)
    return torch.sub(weights, average, out=average), velocity
