"""How a run with `averaging.long_run` turns its speed-up (scaling.py) into learning rates and outer momentum.

Together, the inner and the outer step move the weights `speed_up` times as far as one peer would. On the plateau, that
factor is the *gain* of the outer step: Nesterov momentum m applies each average 1 / (1 - m) times in all. Spread over
several rounds, the longer step stays stable even if results arrive a round late.

The decay of the learning rate is divided equally between the gain and the inner rate, until the gain is 1. So a run
ends with plain averages, and a peer that trains alone has no outer momentum at all.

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
from swarm.config import RunConfig, TrainConfig

LM_HEAD_SHARE = 0.25
"""The share of the momentum's step that the LM head takes"""


def linear_decay(train: TrainConfig, tokens: int) -> float:
    """1 until the warm-up and the plateau have ended, and then falling linearly to 0 at the end of the run."""
    start = max(train.warmup_tokens, train.plateau * train.total_tokens)
    remaining = (train.total_tokens - tokens) / max(1, train.total_tokens - start)
    return min(1.0, max(0.0, remaining))


def inner_rate_scale(run: RunConfig, tokens: int, history: ContributorHistory) -> float:
    """The factor on the scheduled learning rate: the part of the speed-up that the outer step does not provide."""
    speed_up = scaling.last_speed_up(run, history)
    return speed_up / _gain(run, tokens, speed_up)


def momentum(run: RunConfig, state: GlobalState, tokens: Collection[float]) -> float:
    """The outer momentum of the commit that follows `state` and has these token counts."""
    # The inner rate was chosen for the previous speed-up, so a higher one may count only from the next round on.
    speed_up = min(scaling.last_speed_up(run, state.contributor_history), scaling.speed_up_of(run, tokens))
    return 1 - 1 / _gain(run, state.tokens, speed_up)


def _gain(run: RunConfig, tokens: int, speed_up: float) -> float:
    return max(1.0, speed_up * math.sqrt(linear_decay(run.train, tokens)))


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
