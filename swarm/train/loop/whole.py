"""Training of a peer with the whole model: draw text, take an inner step, let rounds write to the weights, repeat.

Training never waits for a round (I3). Only a `sync` run does, because there a round is part of every step.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.network.network import Network
from swarm.train.loop.serving import PipelineService
from swarm.train.loop.stage_steps import STANDBY_POLL_S
from swarm.train.loop.trainer import DRAIN_S, Trainer
from swarm.train.optim.inner import InnerOptimizer

SYNC_POLL_S = 0.05


class WholeModelTrainer(Trainer):
    def __init__(
        self,
        run: RunConfig,
        inner: InnerOptimizer,
        stream: TextStream,
        serving: PipelineService,
        averager: Averager,
        network: Network,
        *,
        on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        super().__init__(run, serving, averager, network, on_step=on_step)
        self._inner, self._stream = inner, stream
        self._tokens = 0

    def stop(self) -> None:
        self._inner.close()
        super().stop()

    @property
    def tokens(self) -> int:
        return self._tokens

    @property
    def speed(self) -> float:
        return self.tokens_per_s * self._run.fragments

    def _train(self) -> None:
        with contextlib.suppress(TextClosed):
            while not self._stop.is_set():
                if not self._averager.may_train():
                    self._stand_by()
                    continue
                self._serving.run_pending_work()
                self._restart_optimizers()
                self._inner_step()
                self._serving.steps.step_due()
        self._drain(deadline=time.monotonic() + DRAIN_S)

    def _stand_by(self) -> None:
        """The run has no seat for this peer. Rounds may still write to the weights, and microbatches be under way."""
        self._serving.boundary.run_pending(wait_s=STANDBY_POLL_S)
        self._serving.run_pending_work(is_idle=True)

    def _inner_step(self) -> None:
        batch = self._stream.next_batch(self._run.train.batch_sequences)
        tokens, steps = batch.numel(), self._serving.steps
        loss, terms = self._inner.forward_backward(batch), self._inner.loss.count(batch)
        if not steps.step_whole(tokens=tokens, terms=terms, between=self._serving.boundary.run_pending):
            self.on_skipped_step()
            return
        self._tokens += tokens
        self._record_total(self._tokens + steps.weighted_tokens)  # with what it computes for others
        self._record_loss(loss, tokens)
        self._wait_for_round()

    def _wait_for_round(self) -> None:
        """In a `sync` run the next step starts from the weights that this one leads to. If the round does not finish
        within `max_round_s`, training continues, and the gradient goes into a later round."""
        deadline = time.monotonic() + self._run.averaging.max_round_s
        while self._serving.steps.awaits_round() and not self._stop.is_set() and time.monotonic() < deadline:
            self._serving.boundary.run_pending(wait_s=SYNC_POLL_S)
            self._serving.run_pending_work(is_idle=True)
