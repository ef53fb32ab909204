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
"""The run is refused after this many consecutive prompts that cannot be used"""
NO_SIGNAL_WARNING = (
    "all answers to a prompt get the same reward, so the model learns nothing. Use prompts that it sometimes gets "
    "right and sometimes wrong, or a reward with partial credit"
)


class RolloutStats(NamedTuple):
    reward: float | None
    answer_tokens: float
    no_signal: float
    """The share of the groups whose rewards are all equal"""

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

    Args:
        stage: The whole model.
        fragments: All its fragments.
        run: The run, whose objective samples answers.
        sampler: Reads the prompts, and samples and scores their answers.
        prompts_at_once: The most prompts that are answered together. With None, all of a batch are.
        options: The further arguments of `TrainingStep`. `between` is never called, since no round may change the
            weights between sampling and the gradient.
    """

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
        options["between"] = self._check_open
        super().__init__(stage, fragments, run, **options)
        self._warn = self.compute.oom_splitter.warn
        self._sampler = sampler
        self._is_closed = threading.Event()
        # Sampling has a limit of its own, because a cache takes far less memory than a backward pass.
        self._sampling_splitter = OomSplitter(max_sequences=prompts_at_once, warn=self._warn)
        self._generator = torch.Generator(self.compute.device).manual_seed(run.seed)
        self._recent: deque[list[Rollout]] = deque(maxlen=RECENT_GROUPS)
        self._unusable = 0
        self._entropy = 0.0
        self._has_warned = False
        self.stats: RolloutStats | None = None
        """The statistics of the recent steps. Any thread may read them"""

    def run(self, batch: Batch, update: Update) -> StepResult:
        """Sample answers to the prompts of a batch, and train on them.

        Args:
            batch: The prompts.
            update: Is called as in `TrainingStep.run`. If no group has a signal, the gradients are zero.

        Returns:
            The result, whose loss is the cross-entropy of the model's own samples. The value of GRPO's loss would say
            nothing.

        Raises:
            ConfigError: None of the recent prompts could be used.
            RewardError: The reward function has failed.
            TextClosed: `close` has been called.
        """
        groups = self._sample(batch)
        rollouts = [rollout for group in groups for rollout in group]
        if rollouts:
            self._entropy = sum(one.nats for one in rollouts) / sum(len(one.ids) for one in rollouts)
            self._record(groups)
        answers = advantage_batch(groups, max_length=self._sampler.longest_row, pad=self._sampler.end)
        if answers is not None:
            result = super().run(answers, update)
            return StepResult(self._entropy, result.is_finite)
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

        def sample(at_once: int) -> list[list[Rollout]]:
            return self._sampler.sample(
                self.stage.model, prompts, generator=self._generator, at_once=at_once, between=self._check_open
            )

        precision = self.compute.precision
        try:
            # Sampling is not repeated after an overflow, and a model that needs float16 has large values.
            with nullcontext() if precision.replaces_fp32 else precision.autocast():
                return self._sampling_splitter.run(max(1, len(prompts)), sample)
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
    """Return a batch of the answers, weighted by their advantages, or None if no group has a signal.

    An advantage is a reward's distance from the mean of its group, in standard deviations. Equal answers are computed
    once and groups without a signal not at all. The weights make up for that, so the gradient is that of all samples.
    """
    weights: defaultdict[Continuation, float] = defaultdict(float)
    for group in filter(has_signal, groups):
        rewards = [(rollout, rollout.reward) for rollout in group if rollout.reward is not None]
        values = [reward for _, reward in rewards]
        mean = statistics.fmean(values)
        deviation = statistics.stdev(values)
        for rollout, reward in rewards:
            advantage = (reward - mean) / (deviation + ADVANTAGE_EPSILON)
            weights[Continuation(rollout.prompt.ids, rollout.ids)] += advantage
    if not weights:
        return None
    computed_tokens = sum(len(continuation.answer) for continuation in weights)
    sampled_tokens = sum(len(rollout.ids) for group in groups for rollout in group)
    share = computed_tokens / sampled_tokens
    scaled_weights = [share * weight for weight in weights.values()]
    return weighted_batch(list(weights), scaled_weights, max_length=max_length, pad=pad)
