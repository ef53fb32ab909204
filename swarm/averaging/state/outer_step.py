"""The outer step: one update of the global weights from the averaged pseudo-gradient.

All peers must get the same bits (I1). So every operation is elementary and rounded by itself as IEEE 754 says: add,
multiply, divide, square root, but never addcmul, lerp or `alpha=`, whose kernels may fuse two of them.

The momentum of a long run follows from its contributors (long_run.py). Any other adaptive run has no momentum, and its
learning rate follows from them instead (scaling.py).

Where another run leaves learning rate and momentum open, they follow from the number of rounds (`outer_settings`).
Momentum m remembers about 1 / (1 - m) rounds. If that is a third of the run, it still pushes in a direction from which
the weights have long turned away: DiLoCo's 0.9, ten rounds, is meant for runs of many rounds. So the memory is a
seventh of the run and at most ten rounds. The learning rate is such that an average moves the weights at most seven
times its own length in all, as with DiLoCo's 0.9 and 0.7. A run that starts from random weights changes direction
fastest in its first rounds: there the memory is a seventh of what has been trained so far, until it reaches its final
length. With Muon a third of the ten rounds is best. Measurements: scripts/experiments/README.md.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from swarm.averaging.state import contributor_history, credit, long_run, result_size, scaling
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.drift import Drift, GradientAccumulator
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.policy import is_last_round, round_tokens
from swarm.averaging.state.rules import rules_of
from swarm.config import RunConfig

RUN_PER_MEMORY = 7
"""length of the run over that of the momentum's memory"""
MAX_MEMORY_ROUNDS = {"adamw": 10.0, "muon": 10 / 3}
"""by the inner optimizer"""
MAX_TOTAL_STEP = 7.0
"""how far an average moves the weights at most, over all rounds, as a multiple of its length"""


@dataclass(frozen=True)
class OuterStep:
    """What the step to one version depends on. It follows from the run config and the commits, so all peers agree."""

    run: RunConfig
    version: int
    """the version that this step makes"""
    tokens_before: int
    tokens_after: int
    restart: bool = False
    """the momentum starts again, since most contributors were replaced (contributor_history.py)"""
    adaptive_rate: float = 1.0
    """the learning rate in an adaptive run"""

    @property
    def is_last(self) -> bool:
        """Whether this round completes the run's tokens. `OuterSgd` then averages plainly, which is 0.5 % better on
        short runs. Since the opener only estimates the tokens of the others, the last round may end a little early: an
        eighth of a round is near enough, and the few tokens that remain are averaged plainly too."""
        total, near = self.run.train.total_tokens, self.run.averaging.tokens_per_round // 8
        return self.tokens_before < total <= self.tokens_after + near


def num_buffers(run: RunConfig) -> int:
    """Number of flat vectors of outer optimizer state."""
    return outer_optimizer(run).num_buffers(run)


def outer_settings(run: RunConfig, tokens: float = math.inf) -> tuple[float, float]:
    """(learning rate, momentum) of the outer step after which a fragment has `tokens`; inf: late in the run."""
    averaging = run.averaging
    if averaging.adaptive:
        return 1.0, 0.0
    momentum, rate = averaging.outer_momentum, averaging.outer_learning_rate
    if momentum is None:
        rounds = expected_rounds(run)
        if run.model.source is None and tokens < run.train.total_tokens:  # counted in rounds of the present length
            rounds = min(rounds, tokens / round_tokens(averaging, int(tokens)))
        momentum = momentum_of(rounds, run.train.optimizer)
    return rate_of(momentum) if rate is None else rate, momentum


def momentum_of(rounds: float, optimizer: str = "adamw") -> float:
    """The momentum for a run with this many rounds of each fragment, rounded to hundredths so that people can read
    it."""
    return round(1 - 1 / min(MAX_MEMORY_ROUNDS[optimizer], max(1.0, rounds / RUN_PER_MEMORY)), 2)


def rate_of(momentum: float) -> float:
    """The learning rate that goes with a momentum."""
    return round(min(1.0, MAX_TOTAL_STEP * (1 - momentum)), 2)


def expected_rounds(run: RunConfig) -> float:
    """Rounds of each fragment if all are opened after enough tokens. Of the growing first rounds, the mean length
    counts."""
    averaging, total = run.averaging, run.train.total_tokens
    growing = min(averaging.ramp_tokens, total)
    middle = (round_tokens(averaging, 0) + round_tokens(averaging, growing)) / 2
    return growing / middle + (total - growing) / averaging.tokens_per_round


def inner_rate(run: RunConfig, swarm_tokens: int, history: ContributorHistory) -> float:
    """`learning_rate`, scaled for the recent contributors if the run is adaptive or long."""
    if run.averaging.long_run:
        return long_run.inner_rate_scale(run, history) * learning_rate(run, swarm_tokens)
    scale = scaling.inner_rate_scale(run, history) if run.averaging.adaptive else 1.0
    return scale * learning_rate(run, swarm_tokens)


def progress_of_commit(run: RunConfig, contributions: Mapping[str, int]) -> Mapping[str, int]:
    """What the tokens of each contribution add to the run's token count."""
    return scaling.progress_of(run, contributions) if run.averaging.adaptive else contributions


def learning_rate(run: RunConfig, swarm_tokens: int) -> float:
    """Learning rate of inner steps: linear warm-up, then a cosine, or a plateau and a line, down to a fraction. It
    follows the tokens of the whole swarm, so it does not depend on how many peers there are."""
    train = run.train
    if swarm_tokens < train.warmup_tokens:
        return train.learning_rate * (swarm_tokens + 1) / (train.warmup_tokens + 1)
    floor = train.final_learning_rate
    if train.plateau:
        start = max(train.warmup_tokens, train.plateau * train.total_tokens)
        remaining = (train.total_tokens - swarm_tokens) / max(1, train.total_tokens - start)
        return train.learning_rate * (floor + (1 - floor) * min(1.0, max(0.0, remaining)))
    span = max(1, train.total_tokens - train.warmup_tokens)
    done = min(1.0, (swarm_tokens - train.warmup_tokens) / span)
    return train.learning_rate * (floor + (1 - floor) * 0.5 * (1 + math.cos(math.pi * done)))


def advance(
    run: RunConfig,
    state: GlobalState,
    contributions: Mapping[str, int],
    average: Tensor,
    decay: Tensor,
    *,
    peaks: Tensor | None = None,
    layout: FragmentLayout | None = None,
) -> GlobalState:
    """The next version. `contributions`: peer id -> tokens that count; `average`, `decay`: see `apply`; `peaks`:
    `result_size.block_peaks(average)`, if the caller has them already. A long run needs the fragment's `layout`."""
    trained = contributions.values()
    rate = scaling.outer_rate(run, state.contributor_history, trained)
    if run.is_buffer_fragment(state.fragment):  # the plain mean, since each peer's statistics are a whole estimate
        rate = scaling.parallelism(contributions.values()) / max(1, len(contributions))
    contributions = progress_of_commit(run, contributions)
    version, tokens = state.version + 1, state.tokens + sum(contributions.values())
    history = outer_optimizer(run).next_history(state, contributions)
    shock = contributor_history.is_membership_shock(
        state.contributor_history, history, version=version, limit=run.averaging.momentum_restart
    )
    step = OuterStep(run, version, state.tokens, tokens, restart=shock, adaptive_rate=rate)
    control = state.control
    if rules_of(run).bounds_results and contributions:
        peaks = result_size.block_peaks(average) if peaks is None else peaks
        control = control.model_copy(update={"result_size": result_size.usual_size(control.result_size, peaks)})
    if rules_of(run).hashes_with_blake3:
        control = control.model_copy(update={"chunk_hash": "blake3"})
    if run.averaging.long_run:
        assert layout is not None
        beta = 0.0 if shock else long_run.momentum(run, state, trained)
        weights, *buffers = long_run.nesterov_step(layout, state.weights, state.buffers[0], average, beta=beta)
    else:
        weights, buffers = apply(step, state.weights, list(state.buffers), average, decay)
    return GlobalState(
        state.fragment,
        version,
        tokens,
        weights,
        tuple(buffers),
        history,
        credit.with_commit(state.credit, contributions, history, tokens),
        control,
    )


def apply(
    step: OuterStep, weights: Tensor, buffers: list[Tensor], average: Tensor, decay: Tensor
) -> tuple[Tensor, list[Tensor]]:
    """(weights, buffers) after the step; all fp32 [numel]. `average`: the averaged pseudo-gradient, or the gradient in
    `sync` runs; `decay`: 1 where weight decay applies, else 0. The result may overwrite `average`, but no other
    argument."""
    return outer_optimizer(step.run).apply(step, weights, buffers, average, decay)


class OuterSgd:
    """Nesterov SGD on the average of the peers' drifts, as in DiLoCo (https://arxiv.org/abs/2311.08105)."""

    work_type = Drift

    def num_buffers(self, run: RunConfig) -> int:
        return 1 if run.averaging.long_run or outer_settings(run)[1] > 0 else 0

    def decay_mask(self, layout: FragmentLayout) -> Tensor:
        """Empty, since only inner steps decay the weights."""
        return torch.zeros(0)

    def next_history(self, state: GlobalState, contributions: Mapping[str, int]) -> ContributorHistory:
        return contributor_history.updated_history(state.contributor_history, state.version + 1, contributions)

    def apply(
        self, step: OuterStep, weights: Tensor, buffers: list[Tensor], average: Tensor, decay: Tensor
    ) -> tuple[Tensor, list[Tensor]]:
        if step.run.averaging.adaptive:
            return torch.sub(weights, average.mul_(step.adaptive_rate), out=average), []
        # the outer learning rate of a run that whitens is too high for its last rounds, which are not whitened
        if step.is_last or (step.run.averaging.whiten and is_last_round(step.run, step.tokens_before)):
            return weights - average, [torch.zeros_like(buffer) for buffer in buffers]
        rate, beta = outer_settings(step.run, step.tokens_after)
        if not buffers:
            change = torch.mul(average, rate)
            return torch.sub(weights, change, out=change), []
        momentum = torch.mul(buffers[0], 0.0 if step.restart else beta)
        momentum.add_(average)
        change = torch.mul(momentum, beta)
        change.add_(average)
        change.mul_(rate)
        return torch.sub(weights, change, out=change), [momentum]  # in place, since allocating memory takes longest


class OuterAdamW:
    """AdamW (https://arxiv.org/abs/1711.05101) on the average of the peers' gradients."""

    work_type = GradientAccumulator

    def num_buffers(self, run: RunConfig) -> int:
        return 2

    def decay_mask(self, layout: FragmentLayout) -> Tensor:
        return layout.decay_mask()

    def next_history(self, state: GlobalState, contributions: Mapping[str, int]) -> ContributorHistory:
        return ()

    def apply(
        self, step: OuterStep, weights: Tensor, buffers: list[Tensor], gradient: Tensor, decay: Tensor
    ) -> tuple[Tensor, list[Tensor]]:
        train = step.run.train
        rate = learning_rate(step.run, step.tokens_before)
        beta1, beta2 = train.betas
        first = torch.add(torch.mul(buffers[0], beta1), torch.mul(gradient, 1 - beta1))
        second = torch.add(torch.mul(buffers[1], beta2), torch.mul(torch.mul(gradient, gradient), 1 - beta2))
        # on some machines torch's fp32 square root is MKL's, which is not always correctly rounded (seen on an EPYC).
        # In fp64 it is, since the root of an fp32 number is never that close to the middle between two fp32 numbers
        root = torch.sqrt(second.to(torch.float64)).to(torch.float32)
        denominator = torch.add(torch.div(root, math.sqrt(1 - beta2**step.version)), 1e-8)
        change = torch.div(torch.mul(first, rate / (1 - beta1**step.version)), denominator)
        shrink = torch.sub(torch.ones_like(weights), torch.mul(decay, rate * train.weight_decay))
        return torch.sub(torch.mul(weights, shrink), change), [first, second]


def outer_optimizer(run: RunConfig) -> OuterSgd | OuterAdamW:
    """The run's outer optimizer. It has no state: its buffers are part of the global state."""
    return OuterSgd() if run.averaging.method.has_inner_steps else OuterAdamW()
