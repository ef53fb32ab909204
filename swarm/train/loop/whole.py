"""Training of a peer with the whole model: draw text, take an inner step, let rounds write to the weights, repeat.

Training waits for a round only if several are overdue (I3), or in a `sync` run, where a round is part of every step.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from swarm.averaging.averager import Averager
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.events import Warning
from swarm.network.network import Network
from swarm.train.holding.held_model import HeldModel
from swarm.train.holding.memory_planner import HoldingPlan
from swarm.train.loop.boundary import Boundary
from swarm.train.loop.serving import start_pipeline_service
from swarm.train.loop.stage_steps import STANDBY_POLL_S, TURN_POLL_S, scale_gradients, target_density
from swarm.train.loop.trainer import DRAIN_S, Trainer
from swarm.train.optim.compile_trials import CompileTrials
from swarm.train.optim.compiling_inner import CompilingOptimizer, may_gain_from_compiling
from swarm.train.optim.grpo import GrpoOptimizer
from swarm.train.optim.inner import InnerOptimizer
from swarm.train.optim.step_size import OwnStep

SYNC_POLL_S = 0.05


class WholeModelTrainer(Trainer):
    def __init__(
        self,
        held: HeldModel,
        plan: HoldingPlan,
        stream: TextStream,
        averager: Averager,
        network: Network,
        boundary: Boundary,
        *,
        sampler: RolloutSampler | None = None,
        compile_cache: Path | None = None,
        on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        """`held` has the swarm's newest weights. `sampler`: in a run with rewards. Without a `compile_cache`,
        torch.compile is not tried."""
        run, mode, prompts = averager.context.run, plan.planner.memory_mode, plan.prompts_at_once
        free_bytes = plan.memory_plan.free_bytes(on_gpu=False)
        make: Callable[..., InnerOptimizer] = InnerOptimizer
        if sampler is not None:
            make = partial(GrpoOptimizer, sampler=sampler, prompts_at_once=prompts)
        elif compile_cache and may_gain_from_compiling(run, held.model, free_bytes=free_bytes):
            trials = CompileTrials(
                held.model.device, compile_cache, remaining_tokens=self._remaining_tokens, emit=averager.context.emit
            )
            make = partial(CompilingOptimizer, trials=trials)
        self._optimizer: InnerOptimizer = make(
            held.model,
            held.fragments,
            run,
            between=lambda: self._serving.run_pending_work(),
            warn=lambda text: averager.context.emit(Warning(text)),
            optimizer_bits=mode.optimizer_bits,
            at_once=mode.forward_sequences,
            autocast=mode.autocast,
        )
        serving = start_pipeline_service(  # for peers that hold only the first fragments
            run, held, self._optimizer, averager, network, boundary, plan=plan
        )
        super().__init__(run, network.run(serving), averager, network, on_step=on_step)
        self._serving.compute.gradients.subscribe(self._serving.steps.step_due)  # at once, while they are fresh
        self._stream = stream
        self._own_step = OwnStep(run, held.model.config.get_text_config().hidden_size)

    def stop(self) -> None:
        self._optimizer.close()
        super().stop()

    @property
    def speed(self) -> float:
        return self.tokens_per_s * self._run.fragments

    def more_progress(self) -> dict[str, Any]:
        stats = self._optimizer.stats if isinstance(self._optimizer, GrpoOptimizer) else None
        return stats._asdict() if stats is not None else {}

    def _remaining_tokens(self) -> int:
        return 0 if self._stop.is_set() else self._averager.total_tokens() - self._averager.swarm_tokens()

    def _train(self) -> None:
        step = self._local_step if self._run.averaging.method.has_inner_steps else self._sync_step
        with contextlib.suppress(TextClosed):
            while not self._stop.is_set():
                if not self._averager.may_train():  # the run has no seat for this peer
                    self._idle(STANDBY_POLL_S)
                    continue
                if self._averager.must_pause() or not self._averager.take_turn():
                    self._idle(TURN_POLL_S)
                    continue
                self._serving.run_pending_work()
                self._update_optimizers(self._own_step.scale)
                batch = self._stream.next_batch(self._own_step.rows)
                began = time.monotonic()
                self.is_computing = True
                loss = self._optimizer.forward_backward(batch)
                has_stepped = step(batch)
                self.is_computing = False
                if has_stepped:
                    self._own_step.record(time.monotonic() - began)
                    self.count(batch.numel(), for_others=self._serving.steps.weighted_tokens)
                    self._stepped(loss, batch.numel())
                    if self._run.averaging.method.is_lockstep:
                        self._wait_for_round()
                else:
                    self.on_skipped_step()
        self._drain(deadline=time.monotonic() + DRAIN_S)

    def _local_step(self, batch: Batch) -> bool:
        """Take an optimizer step. Returns False, and changes nothing, if the gradients are not finite."""

        @contextlib.contextmanager
        def within(fragment: int) -> Iterator[None]:
            with self._averager.weights_lock(fragment):
                yield
                self._averager.trained_fragment(fragment, batch.numel())
            self.boundary.run_pending()  # rounds need not wait for the whole step, which can take seconds on a CPU

        self._serving.compute.before_write(None)
        return self._optimizer.step(self._own_step.scale * self._averager.learning_rate(), within=within)

    def _sync_step(self, batch: Batch) -> bool:
        """Hand the gradients to the next round, which takes the step. Returns False if they are not finite."""
        if not self._optimizer.clip():
            return False
        gradients = {name: p.grad for name, p in self._optimizer.parameters.items() if p.grad is not None}
        targets, length = self._optimizer.loss.count(batch), self._run.train.sequence_length
        scale_gradients(gradients, target_density(targets, tokens=batch.numel(), length=length))
        self._averager.trained(batch.numel(), gradients)
        self._network.submit(self._averager.announce())
        return True

    def _wait_for_round(self) -> None:
        """In a `sync` run the next step starts from the weights that this one leads to. If the round does not finish
        within `max_round_s`, training continues, and the gradient goes into a later round."""
        deadline = time.monotonic() + self._run.averaging.max_round_s
        while any(self._averager.pending()) and not self._stop.is_set() and time.monotonic() < deadline:
            self._idle(SYNC_POLL_S)

    def _idle(self, wait_s: float) -> None:
        """Let rounds write to the weights, and compute the microbatches of other peers."""
        self.boundary.run_pending(wait_s=wait_s)
        self._serving.run_pending_work(is_idle=True)
