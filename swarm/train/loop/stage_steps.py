"""Turns the gradients of a pipeline's microbatches into steps.

In a `local` run the peer's optimizer takes a step. A fragment of a stage does so when its microbatches have as many
tokens as the batch of a peer with the whole model, with the gradient of the mean loss over all their targets. In a
`sync` run each gradient goes to the averager instead, and the next step waits for the round.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping

import torch

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.data.base.text_stream import TextStream, next_batch_async
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.origin import Origin
from swarm.train.holding.microbatches import microbatch_sequences
from swarm.train.optim.optimizers import OptimizerSet

Gradients = Mapping[str, torch.Tensor]
OnStep = Callable[[float, int], None]
STANDBY_POLL_S = 0.25
"""how often a peer without a seat checks whether it has one"""
ROUND_POLL_S, TURN_POLL_S = 0.01, 0.05


class StageSteps:
    """The steps of a `local` run. Only `is_ready` and `originate` may be called outside the training thread."""

    def __init__(self, run: RunConfig, inner: OptimizerSet, compute: StageCompute, averager: Averager) -> None:
        self._run, self.optimizers, self._compute, self._averager = run, inner, compute, averager
        self._quota = run.train.batch_sequences * run.train.sequence_length
        self.weighted_tokens = 0.0
        """tokens trained here, times the share of the run's fragments that this peer computed: over all peers of a
        microbatch this adds up to its tokens"""

    def step_due(self) -> None:
        """Take a step for each fragment whose microbatches have enough tokens."""
        self._take(self._quota)

    def step_rest(self, fragment: int | None = None) -> None:
        """Take a step with the remaining tokens, because this peer leaves or drops `fragment`."""
        self._take(1, None if fragment is None else [fragment])

    def is_ready(self, start: int, end: int, version: int) -> bool:
        """Whether the fragments [start, end) may compute a microbatch that asks for `version`."""
        return True

    async def originate(self, origin: Origin, stream: TextStream, on_step: OnStep, until: Callable[[], bool]) -> None:
        """Send this peer's text down the pipeline until `until()`. `origin` itself has `stream` and `on_step` too."""
        while not until():
            await origin.run(until=lambda: until() or not self._averager.may_train() or self._averager.must_pause())
            if not until():
                await asyncio.sleep(STANDBY_POLL_S)

    def _take(self, quota: int, fragments: Collection[int] | None = None) -> None:
        for fragment in fragments or self._compute.fragments:
            if self._compute.gradients.tokens(fragment) < quota:
                continue
            terms = self._compute.gradients.targets(fragment)
            gradients, tokens = self._compute.gradients.take(fragment)
            if self._step_fragment(fragment, gradients, tokens=tokens, terms=terms):
                self.weighted_tokens += tokens / self._run.fragments

    def _step_fragment(self, fragment: int, gradients: Gradients, *, tokens: int, terms: int) -> bool:
        self._compute.before_write(fragment)
        rate = self._averager.learning_rate()
        with self._averager.weights_lock(fragment):
            # there are no gradients if the previous step has used them before their verdicts
            if is_finite := not gradients or self.optimizers.step_fragment(fragment, gradients, rate):
                self._averager.trained_fragment(fragment, tokens)
        return is_finite


class AdaptiveSteps(StageSteps):
    """The steps of an adaptive run, whose learning rates need gradients of the current weights."""

    def __init__(self, run: RunConfig, inner: OptimizerSet, compute: StageCompute, averager: Averager) -> None:
        super().__init__(run, inner, compute, averager)
        self._surplus: dict[int, int] = {}
        """By fragment, tokens beyond the quota in its last step. They count towards the next one, so that waiting for
        the end of an origin's step does not make steps rarer"""

    def step_due(self) -> None:
        if self._compute.gradients.is_mid_step:
            return
        for fragment in self._compute.fragments:
            tokens = self._surplus.get(fragment, 0) + self._compute.gradients.tokens(fragment)
            if tokens >= self._quota:
                self._surplus[fragment] = tokens % self._quota
                self.step_rest(fragment)

    async def originate(self, origin: Origin, stream: TextStream, on_step: OnStep, until: Callable[[], bool]) -> None:
        while not until():
            if not self._averager.may_train():
                await asyncio.sleep(STANDBY_POLL_S)
                continue
            if self._averager.must_pause() or not self._averager.take_turn():
                await asyncio.sleep(TURN_POLL_S)
                continue
            batch = await next_batch_async(stream, self._run.train.batch_sequences)
            microbatches = batch.split(microbatch_sequences(self._run))
            loss, tokens = await origin.step_in_pieces(microbatches, self._compute.training_loss)
            if tokens:
                on_step(loss, tokens)


class SyncSteps(StageSteps):
    """The steps of a `sync` run."""

    def __init__(
        self,
        run: RunConfig,
        inner: OptimizerSet,
        compute: StageCompute,
        averager: Averager,
        *,
        announce: Callable[[], object],
    ) -> None:
        super().__init__(run, inner, compute, averager)
        self._quota, self._announce = 1, announce

    def is_ready(self, start: int, end: int, version: int) -> bool:
        return all(state.version >= version for state in self._averager.states() if start <= state.fragment < end)

    async def originate(self, origin: Origin, stream: TextStream, on_step: OnStep, until: Callable[[], bool]) -> None:
        """Alternate between a batch and a round of every fragment."""
        while not until():
            batch = await next_batch_async(stream, self._run.train.batch_sequences)
            version = min(state.version for state in self._averager.states())
            loss, tokens = await origin.step(batch.split(microbatch_sequences(self._run)), version=version)
            if not tokens:  # every microbatch was left out: there is nothing to average, and no round to wait for
                continue
            on_step(loss, tokens)
            deadline = time.monotonic() + self._run.averaging.max_round_s
            # nothing is pending if another holder computed a fragment, but the step ends only with its round
            while not self.is_ready(0, self._run.fragments, version + 1) or any(self._averager.pending()):
                if until() or time.monotonic() >= deadline:
                    break
                await asyncio.sleep(ROUND_POLL_S)

    def _step_fragment(self, fragment: int, gradients: Gradients, *, tokens: int, terms: int) -> bool:
        scale_gradients(gradients, target_density(terms, tokens=tokens, length=self._run.train.sequence_length))
        self._averager.trained_fragment(fragment, tokens, gradients)
        self._announce()
        return True


def make_steps(
    run: RunConfig,
    inner: OptimizerSet,
    compute: StageCompute,
    averager: Averager,
    *,
    announce: Callable[[], object] = lambda: None,
) -> StageSteps:
    """`announce` notifies other peers that there are gradients to average."""
    if run.averaging.method.has_inner_steps:
        return (AdaptiveSteps if run.averaging.pace.needs_fresh_gradients else StageSteps)(
            run, inner, compute, averager
        )
    return SyncSteps(run, inner, compute, averager, announce=announce)


def target_density(targets: int, *, tokens: int, length: int) -> float:
    """Tokens with a loss, as a share of those in rows of plain text: 1 there, less with prefixes or padding. `length`:
    of a row."""
    return targets / (tokens // length * (length - 1))


def scale_gradients(gradients: Gradients, density: float) -> None:
    """`sync` runs weight each peer's gradient by its tokens. The average should be that over all targets, so a gradient
    with few targets for its tokens is made smaller."""
    if density != 1:
        for values in gradients.values():
            values.mul_(density)
