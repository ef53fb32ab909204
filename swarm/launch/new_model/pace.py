"""How long a model of a given shape would train, on this machine and on equal machines of friends."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.data.base.batch import Batch
from swarm.model.architecture import architecture
from swarm.plan.friends import home_line, times_sooner
from swarm.plan.measured import SCORING_SHARE, measure_tokens_per_s
from swarm.plan.needs import Costs, costs_of
from swarm.train.memory.memory_planner import DoesNotFit
from swarm.train.memory.planner import plan_chain, plan_holding

START_AND_END_S = 30.0
REFINEMENTS = 3
"""The length of a run and what friends gain in it depend on each other"""


@dataclass(frozen=True)
class TrainingSpeed:
    run_of_length: Callable[[int], RunConfig]
    costs: Costs
    tokens_per_s: float
    """The speed of one copy of the model, including the time for validation"""
    machines: int
    """The number of machines that hold one copy"""
    copies: int
    upload_bytes_per_s: int

    def seconds_for(self, tokens: int) -> float:
        return START_AND_END_S + tokens / self._swarm_speed(tokens)

    def tokens_in(self, seconds: float) -> int:
        seconds -= START_AND_END_S
        tokens = max(1, int(seconds * self.tokens_per_s * self.copies))
        for _ in range(REFINEMENTS):
            tokens = max(1, int(seconds * self._swarm_speed(tokens)))
        return tokens

    def _swarm_speed(self, tokens: int) -> float:
        if self.copies == 1:
            return self.tokens_per_s
        return self.tokens_per_s * times_sooner(
            self.run_of_length(tokens),
            self.costs,
            peers=self.copies,
            tokens_per_s=self.tokens_per_s,
            upload_bytes_per_s=self.upload_bytes_per_s,
        )


def measure_pace(
    run_of_length: Callable[[int], RunConfig],
    tokens: int,
    config: PeerConfig,
    device: torch.device,
    upload_bytes_per_s: int,
) -> TrainingSpeed | None:
    """The pace of a run of about `tokens`. None if machines like this one cannot hold its model. Raises SwarmError."""
    run = run_of_length(tokens)
    config = replace(config, fragments="auto", max_fragments=None)  # the model outlasts what this peer holds today
    try:
        plans = plan_chain(plan_holding(run, config, device=device, statuses={}, peer_id=""), config, device)
    except DoesNotFit:
        return None
    if not plans:
        return None
    costs = costs_of(run)
    sample = Batch(torch.arange(run.train.sequence_length)[None] % architecture(run).get_text_config().vocab_size)
    speed = measure_tokens_per_s(plans, costs, sample, device, home_line(upload_bytes_per_s))
    if not config.no_validation:
        speed *= 1 - SCORING_SHARE
    copies = max(1, (1 + (config.friends or 0)) // len(plans))
    return TrainingSpeed(run_of_length, costs, speed, len(plans), copies, upload_bytes_per_s)
