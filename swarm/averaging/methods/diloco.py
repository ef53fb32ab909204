"""DiLoCo (https://arxiv.org/abs/2311.08105): Nesterov SGD on the average of the peers' drifts, at a fixed pace.

Where a run leaves learning rate and momentum open, they follow from the number of rounds (`outer_settings`).
Momentum m remembers about 1 / (1 - m) rounds. If that is a third of the run, it still pushes in a direction from which
the weights have long turned away: DiLoCo's 0.9, ten rounds, is meant for runs of many rounds. So the memory is a
seventh of the run and at most ten rounds. The learning rate is such that an average moves the weights at most seven
times its own length in all, as with DiLoCo's 0.9 and 0.7. A run that starts from random weights changes direction
fastest in its first rounds: there the memory is a seventh of what has been trained so far, until it reaches its final
length. With Muon a third of the ten rounds is best.

Measured with a GPT-J of a million parameters: after ten rounds from random weights, 0.9 gives a loss of 2.80 and 0.5
gives 2.35. With 35 rounds after a checkpoint, 0.8 is best, and 0.7 with Muon. Rounds do not grow as the learning rate
falls (QSR), which ended 3.7 % instead of 2.3 % above the loss of one process. The slow start of newcomers and the
restart of the momentum have only theoretical reasons: replacing three of four peers showed no clear effect.
"""

import math

import torch

from swarm.averaging.methods.base import Method, RoundResult, Stepped, descend
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.policy import is_last_round, round_tokens
from swarm.averaging.state.whitening import Whitening
from swarm.config import RunConfig
from swarm.config.optimizers import optimizer_spec

RUN_PER_MEMORY = 7
"""The length of the run, divided by that of the momentum's memory"""
MAX_TOTAL_STEP = 7.0
"""How far an average moves the weights at most, over all rounds, as a multiple of its length"""


class DiLoCo(Method):
    @property
    def num_buffers(self) -> int:
        return int(outer_settings(self.run)[1] > 0)

    def whitening(self, tokens: int, history: ContributorHistory) -> Whitening | None:
        return Whitening() if self.run.averaging.whiten and not is_last_round(self.run, tokens) else None

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        if self.is_plain_average(state.tokens, result.tokens_after):
            return state.weights[:] - result.average, tuple(torch.zeros(one.numel()) for one in state.buffers)
        rate, beta = outer_settings(self.run, result.tokens_after)
        if not state.buffers:
            change = torch.mul(result.average, rate)
            return descend(state.weights, change), ()
        momentum = torch.mul(state.buffers[0][:], 0.0 if result.restart else beta).add_(result.average)
        change = torch.mul(momentum, beta).add_(result.average).mul_(rate)
        return descend(state.weights, change), (momentum,)

    def is_plain_average(self, tokens_before: int, tokens_after: int) -> bool:
        """The round that completes the run is averaged plainly, which is 0.5 % better on short runs. The opener only
        estimates the tokens of the others, so ending an eighth of a round early is near enough."""
        averaging = self.run.averaging
        if averaging.whiten and is_last_round(self.run, tokens_before):
            return True  # the outer learning rate is too high for rounds that are not whitened
        return tokens_before < self.run.train.total_tokens <= tokens_after + averaging.tokens_per_round // 8


def outer_settings(run: RunConfig, tokens: float = math.inf) -> tuple[float, float]:
    """(learning rate, momentum) of the outer step after which a fragment has `tokens`; inf: late in the run."""
    averaging = run.averaging
    momentum = averaging.outer_momentum
    rate = averaging.outer_learning_rate
    if momentum is None:
        rounds = expected_rounds(run)
        if run.model.source is None and tokens < run.train.total_tokens:  # counted in rounds of the present length
            rounds = min(rounds, tokens / round_tokens(averaging, int(tokens)))
        momentum = momentum_of(rounds, run.train.optimizer)
    return rate_of(momentum) if rate is None else rate, momentum


def momentum_of(rounds: float, optimizer: str = "adamw") -> float:
    """The momentum for a run with this many rounds of each fragment, rounded to hundredths so that people can read
    it."""
    return round(1 - 1 / min(optimizer_spec(optimizer).max_memory_rounds, max(1.0, rounds / RUN_PER_MEMORY)), 2)


def rate_of(momentum: float) -> float:
    """The learning rate that goes with a momentum."""
    return round(min(1.0, MAX_TOTAL_STEP * (1 - momentum)), 2)


def expected_rounds(run: RunConfig) -> float:
    """Rounds of each fragment if all are opened after enough tokens. Of the growing first rounds, the mean length
    counts."""
    averaging = run.averaging
    total = run.train.total_tokens
    growing = min(averaging.ramp_tokens, total)
    middle = (round_tokens(averaging, 0) + round_tokens(averaging, growing)) / 2
    return growing / middle + (total - growing) / averaging.tokens_per_round
