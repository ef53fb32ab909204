"""Inner steps of GRPO: sample a group of answers for each prompt, score them, and reinforce the better ones."""

import math
import statistics
import threading
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed
from swarm.data.examples.answer_rows import Continuation, weighted_batch
from swarm.data.rewards.reward import RewardError
from swarm.data.rewards.rollouts import Rollout, RolloutSampler, has_signal
from swarm.errors import ConfigError
from swarm.host import operations
from swarm.model.fragments import FragmentSpec
from swarm.model.stage import Stage
from swarm.pipeline.oom_splitter import OomSplitter
from swarm.train.step.training_step import StepResult, TrainingStep, Update

ADVANTAGE_EPSILON = 1e-4
RECENT_GROUPS = 64
MAX_UNUSABLE_PROMPTS = 1_000
"""in a row"""
NO_SIGNAL_WARNING = (
    "all answers to a prompt get the same reward, so the model learns nothing. Use prompts that it sometimes gets "
    "right and sometimes wrong, or a reward with partial credit"
)


class RolloutStats(NamedTuple):
    reward: float | None
    answer_tokens: float
    no_signal: float
    """share of the groups whose rewards are all equal"""

    @classmethod
    def of(cls, groups: Sequence[Sequence[Rollout]]) -> RolloutStats:
        rollouts = [rollout for group in groups for rollout in group]
        rewards = [rollout.reward for rollout in rollouts if rollout.reward is not None]
        return cls(
            round(statistics.fmean(rewards), 4) if rewards else None,
            round(statistics.fmean(len(rollout.ids) for rollout in rollouts), 1),
            round(statistics.fmean(not has_signal(group) for group in groups), 3),
        )


class GrpoStep(TrainingStep):
    """A training step that samples answers, and learns from their rewards.

    `prompts_at_once`: most prompts that are answered together; None: all. `options`: as for `TrainingStep`. `between`
    is not called: no round may change the weights between sampling and the gradient."""

    def __init__(
        self,
        stage: Stage,
        fragments: Sequence[FragmentSpec],
        run: RunConfig,
        sampler: RolloutSampler,
        *,
        prompts_at_once: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(stage, fragments, run, **{**options, "between": self._check_open})
        self._warn = self.compute.oom_splitter.warn
        self._sampler, self._is_closed = sampler, threading.Event()
        # a limit of its own, because a cache takes far less memory than a backward pass
        self._sampling_splitter = OomSplitter(max_sequences=prompts_at_once, warn=self._warn)
        self._generator = torch.Generator(self.compute.device).manual_seed(run.seed)
        self._recent: deque[list[Rollout]] = deque(maxlen=RECENT_GROUPS)
        self._unusable, self._entropy, self._has_warned = 0, 0.0, False
        self.stats: RolloutStats | None = None
        """of the recent steps; any thread may read it"""

    def run(self, batch: Batch, update: Update) -> StepResult:
        """Train on the prompts of `batch`. The reported loss is the cross-entropy of the model's own samples, since the
        value of GRPO's loss says nothing. Raises RewardError, and TextClosed after `close`."""
        groups = self._sample(batch)
        rollouts = [rollout for group in groups for rollout in group]
        if rollouts:
            self._entropy = sum(one.nats for one in rollouts) / sum(len(one.ids) for one in rollouts)
            self._record(groups)
        answers = advantage_batch(groups, max_length=self._sampler.longest_row, pad=self._sampler.end)
        if answers is not None:
            return StepResult(self._entropy, super().run(answers, update).is_finite)
        is_finite = math.isfinite(self._entropy)  # a model that has diverged gives no signal either
        self.fragments.report(is_finite)
        self.fragments.zero_grad()
        if is_finite:
            for parameter in self.parameters.values():
                parameter.grad = torch.zeros_like(parameter, dtype=parameter.grad_dtype)
            update(self.fragments.keys())
        return StepResult(self._entropy, is_finite)

    def close(self) -> None:
        self._is_closed.set()
        self._sampler.close()

    def _check_open(self) -> None:
        operations.advance()  # sampling takes many times as long as a pass
        if self._is_closed.is_set():
            raise TextClosed

    def _sample(self, batch: Batch) -> list[list[Rollout]]:
        prompts = self._sampler.read_prompts(batch.records or ())
        self._unusable = 0 if prompts else self._unusable + len(batch)
        if self._unusable >= MAX_UNUSABLE_PROMPTS:
            raise ConfigError("none of the prompts can be used", why="see the warnings above", do="check --data")
        precision = self.compute.precision
        try:
            # Sampling is not repeated after an overflow, and a model that needs float16 has large values.
            with nullcontext() if precision.replaces_fp32 else precision.autocast():
                return self._sampling_splitter.run(
                    max(1, len(prompts)),
                    lambda at_once: self._sampler.sample(
                        self.stage.model, prompts, generator=self._generator, at_once=at_once, between=self._check_open
                    ),
                )
        except RewardError:
            self._check_open()
            raise

    def _record(self, groups: list[list[Rollout]]) -> None:
        self._recent += groups
        self.stats = RolloutStats.of(self._recent)
        if len(self._recent) == RECENT_GROUPS and self.stats.no_signal == 1 and not self._has_warned:
            self._has_warned = True
            self._warn(NO_SIGNAL_WARNING)


def advantage_batch(groups: Sequence[Sequence[Rollout]], *, max_length: int, pad: int) -> Batch | None:
    """The answers, weighted by their advantages; None if no group has a signal.

    An advantage is a reward's distance from the mean of its group, in standard deviations. Equal answers are computed
    once and groups without a signal not at all. The weights make up for that, so the gradient is that of all samples.
    """
    weights: defaultdict[Continuation, float] = defaultdict(float)
    for group in filter(has_signal, groups):
        rewards = [(rollout, rollout.reward) for rollout in group if rollout.reward is not None]
        mean, deviation = (measure([value for _, value in rewards]) for measure in (statistics.fmean, statistics.stdev))
        for rollout, reward in rewards:
            weights[Continuation(rollout.prompt.ids, rollout.ids)] += (reward - mean) / (deviation + ADVANTAGE_EPSILON)
    if not weights:
        return None
    share = sum(len(one.answer) for one in weights) / sum(len(one.ids) for group in groups for one in group)
    return weighted_batch([*weights], [share * weight for weight in weights.values()], max_length=max_length, pad=pad)
