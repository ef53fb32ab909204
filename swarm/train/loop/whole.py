"""Training of a peer with the whole model: draw text, take an inner step, let rounds write to the weights, repeat.

Training never waits for a round (I3). Only a `sync` run does, because there a round is part of every step.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.network.network import Network
from swarm.train.loop.serving import PipelineService
from swarm.train.loop.stage_steps import scale_gradients, target_density
from swarm.train.loop.trainer import DRAIN_S, Trainer
from swarm.train.optim.inner import InnerOptimizer

SYNC_POLL_S = 0.05


class WholeModelTrainer(Trainer):
    def __init__(
        self, run: RunConfig, inner: InnerOptimizer, stream: TextStream, serving: PipelineService, averager: Averager,
        network: Network, *, on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        super().__init__(run, serving, averager, network, on_step=on_step)
        self._inner, self._stream = inner, stream
        self._tokens = 0

    @property
    def tokens(self) -> int:
        return self._tokens

    @property
    def speed(self) -> float:
        return self.tokens_per_s * self._run.fragments

    def _train(self) -> None:
        with contextlib.suppress(TextClosed):
            while not self._stop.is_set():
                self._serving.run_pending_work()
                self._restart_optimizers()
                self._inner_step()
                self._serving.steps.step_due()
        self._drain(deadline=time.monotonic() + DRAIN_S)

    def _inner_step(self) -> None:
        batch = self._stream.next_batch(self._run.train.batch_sequences)
        tokens = batch.numel()
        loss = self._inner.forward_backward(batch)
        is_sync = self._run.averaging.mode == "sync"
        if is_sync:
            if not self._inner.clip():
                return
            gradients = {name: p.grad for name, p in self._inner.parameters.items() if p.grad is not None}
            scale_gradients(
                gradients, target_density(batch.num_targets, tokens=tokens, length=self._run.train.sequence_length)
            )
            self._averager.trained(tokens, gradients)
        else:
            self._serving.compute.before_write()
            rate = self._averager.learning_rate()
            if not self._inner.step(rate, within=partial(self._fragment_step, tokens)):
                self.on_skipped_step()
                return
        self._tokens += tokens
        self._record_total(self._tokens + self._serving.steps.weighted_tokens)  # with what it computes for others
        self._record_loss(loss, tokens)
        if is_sync:
            self._wait_for_round()

    @contextlib.contextmanager
    def _fragment_step(self, tokens: int, index: int) -> Iterator[None]:
        """Around the optimizer's step of one fragment. Rounds of the other fragments get their turn in between, because
        a step of a large model takes seconds on a CPU."""
        with self._averager.weights_lock(index):
            yield
            self._averager.trained_fragment(index, tokens)
        self._serving.boundary.run_pending()

    def _wait_for_round(self) -> None:
        """In a `sync` run the next step starts from the weights that this one leads to. Where the round does not come
        within `max_round_s`, training goes on, and the gradient goes into a later round."""
        self._network.submit(self._averager.announce())
        deadline = time.monotonic() + self._run.averaging.max_round_s
        while any(self._averager.pending()) and not self._stop.is_set() and time.monotonic() < deadline:
            self._serving.boundary.run_pending(wait_s=SYNC_POLL_S)
            self._serving.run_pending_work(is_idle=True)
