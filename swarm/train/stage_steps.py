"""Decides when the microbatches of a pipeline make a step, and how a first stage sends its text.

In a `local` run the peer's optimizer takes a step. A fragment of a stage does so when its microbatches have as many
tokens as the batch of a peer with the whole model, with the gradient of the mean loss over all their targets. A step
with fewer tokens has a lower learning rate (`OwnStep.scale_of`). In a `sync` run each gradient goes to the averager
instead, and the next step waits for the round.
"""

import asyncio
import time
from collections import defaultdict

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.gate import Gate
from swarm.averaging.state.scaling import last_parallelism
from swarm.config import RunConfig
from swarm.data.base.text_stream import next_batch_async
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.origin import Origin
from swarm.train.memory.microbatches import microbatch_sequences, steps_ahead
from swarm.train.optim.step_size import OwnStep
from swarm.train.step.offloaded_stage import OffloadedStage
from swarm.train.updates import Updates

STANDBY_POLL_S = 0.25
"""A peer without a seat checks this often whether it has one."""
ROUND_POLL_S = 0.01
PAUSE_POLL_S = 0.05
SEVERAL_ORIGINS = 1.5
"""From this parallelism of the first fragment on, a pipeline drains. Two origins that ran ahead lost four points."""


class StageSteps:
    """The steps of a `local` run. Only `is_ready` and `originate` may be called outside the training thread."""

    def __init__(
        self, run: RunConfig, updates: Updates, compute: StageCompute, averager: Averager, size: OwnStep
    ) -> None:
        self.updates = updates
        self.size = size
        self._run = run
        self._compute = compute
        self._averager = averager
        self._gate = averager.gate
        self._stepped_at = defaultdict[int, float](time.monotonic)
        self.weighted_tokens = 0.0
        """These are the tokens trained here, times the share of the run's fragments that this peer has computed. Over
        all peers of a microbatch, they add up to its tokens."""

    def step_due(self) -> None:
        """Take a step for each fragment whose microbatches have enough tokens."""
        if isinstance(self._compute, OffloadedStage):
            tokens = self._compute.confirmed_tokens
            if tokens >= self.size.most_tokens or self._is_overdue(0, tokens):
                self._offloaded_step(self._compute)
            return
        for fragment in self._compute.fragments:
            tokens = self._compute.gradients.summed_tokens(fragment)
            if self._fills_step(fragment, tokens) or self._is_overdue(fragment, tokens):
                self._step(fragment)
            elif late := self._compute.gradients.take_late_tokens(fragment):
                self._apply(fragment, {}, tokens=late, targets=0, scale=0.0)

    def step_rest(self, fragment: int | None = None) -> None:
        """Take a step with the remaining tokens, because this peer leaves or drops `fragment`.

        A surplus peer discards them. Its weights are old, so a round for that step would fork the history."""
        is_surplus = self._averager.standby.duty == "surplus"
        if isinstance(self._compute, OffloadedStage):
            if is_surplus:
                self._compute.take_steps(self.size.most_tokens)
            else:
                self._offloaded_step(self._compute)
        for index in self._compute.fragments if fragment is None else [fragment]:
            if is_surplus:
                self._compute.gradients.take(index)
            elif self._compute.gradients.tokens(index):
                self._step(index)

    def is_ready(self, start: int, end: int, version: int) -> bool:
        """Return whether the fragments [start, end) may compute a microbatch that asks for `version`."""
        return True

    async def originate(self, origin: Origin) -> None:
        """Send this peer's text down the pipeline while the gate is open, until the origin is told to end."""
        while not origin.is_ending:
            await origin.run(until=lambda: origin.is_ending or not self._gate.may_read())
            if not origin.is_ending:
                await asyncio.sleep(STANDBY_POLL_S)

    def _fills_step(self, fragment: int, tokens: int) -> bool:
        return tokens >= self._run.train.step_tokens

    def _is_overdue(self, fragment: int, tokens: int) -> bool:
        return self.size.is_overdue(tokens, time.monotonic() - self._stepped_at[fragment])

    def _step(self, fragment: int) -> None:
        targets = self._compute.gradients.targets(fragment)
        scale = self.size.scale_of(self._compute.gradients.summed_tokens(fragment))
        gradients, tokens = self._compute.gradients.take(fragment)
        self._apply(fragment, gradients, tokens=tokens, targets=targets, scale=scale)
        self._stepped_at[fragment] = time.monotonic()

    def _apply(
        self, fragment: int, gradients: dict[str, torch.Tensor], *, tokens: int, targets: int, scale: float
    ) -> None:
        if self.updates.apply(fragment, gradients, tokens=tokens, targets=targets, scale=scale):
            self.weighted_tokens += tokens / self._run.fragments

    def _offloaded_step(self, compute: OffloadedStage) -> None:
        for deferred in compute.take_steps(self.size.most_tokens):
            update = self.updates.prepare_update(deferred.tokens, lr_scale=self.size.scale_of(deferred.tokens))
            if compute.step.run_part(deferred.stage, deferred.indices, deferred.inputs, update.apply).is_finite:
                self.weighted_tokens += deferred.tokens * len(deferred.indices) / self._run.fragments
        self._stepped_at[0] = time.monotonic()


class AdaptiveSteps(StageSteps):
    """The steps of an adaptive run, whose learning rates need gradients of recent weights."""

    def __init__(
        self, run: RunConfig, updates: Updates, compute: StageCompute, averager: Averager, size: OwnStep
    ) -> None:
        super().__init__(run, updates, compute, averager, size)
        self._surplus: dict[int, int] = {}
        """This has each fragment's tokens beyond the quota in its last step. They count towards the next one, so that
        waiting for the end of an origin's step does not make steps rarer."""

    def step_due(self) -> None:
        if not self._compute.gradients.is_mid_step:
            super().step_due()

    def _steps_ahead(self) -> int:
        histories = [state.contributor_history for state in self._averager.states() if state.fragment == 0]
        is_only_origin = all(last_parallelism(history) < SEVERAL_ORIGINS for history in histories)
        return steps_ahead(self._run) if is_only_origin else 0

    def _fills_step(self, fragment: int, tokens: int) -> bool:
        steps, surplus = divmod(self._surplus.get(fragment, 0) + tokens, self._run.train.step_tokens)
        if steps:
            self._surplus[fragment] = surplus
        return steps > 0

    async def originate(self, origin: Origin) -> None:
        def on_done(loss: float, tokens: int, seconds: float) -> None:
            self.size.record(seconds)
            origin.listener.on_step(loss, tokens)

        while True:
            ahead = await origin.wait_for_steps(self._steps_ahead())
            if origin.is_ending:
                return
            if not self._gate.may_read():
                await asyncio.sleep(poll_interval_s(self._gate))
            else:
                batch = await next_batch_async(origin.stream, self.size.rows)
                microbatches = batch.split(microbatch_sequences(self._run))
                await origin.send_step(microbatches, self._compute.training_loss, ahead=ahead, on_done=on_done)


class SyncSteps(StageSteps):
    """The steps of a `sync` run."""

    def is_ready(self, start: int, end: int, version: int) -> bool:
        return all(state.version >= version for state in self._averager.states() if start <= state.fragment < end)

    async def originate(self, origin: Origin) -> None:
        """Alternate between a batch and a round of every fragment."""
        while not origin.is_ending:
            if not self._gate.may_read():
                await asyncio.sleep(poll_interval_s(self._gate))
                continue
            batch = await next_batch_async(origin.stream, self._run.train.batch_sequences)
            version = min(state.version for state in self._averager.states())
            loss, tokens = await origin.step(batch.split(microbatch_sequences(self._run)), version=version)
            if not tokens:  # every microbatch was left out: there is nothing to average, and no round to wait for
                continue
            origin.listener.on_step(loss, tokens)
            deadline = time.monotonic() + self._run.averaging.max_round_s
            # nothing is pending if another holder computed a fragment, but the step ends only with its round
            while not self.is_ready(0, self._run.fragments, version + 1) or any(self._averager.pending()):
                if origin.is_ending or time.monotonic() >= deadline:
                    break
                await asyncio.sleep(ROUND_POLL_S)

    def _fills_step(self, fragment: int, tokens: int) -> bool:
        return tokens > 0


def steps_class(run: RunConfig) -> type[StageSteps]:
    if not run.averaging.method.has_inner_steps:
        return SyncSteps
    return AdaptiveSteps if run.averaging.pace.needs_fresh_gradients else StageSteps


def poll_interval_s(gate: Gate) -> float:
    """Return how soon to ask a held gate again. The reasons that stop only the reading may pass within a step."""
    return PAUSE_POLL_S if gate.may_serve() else STANDBY_POLL_S
