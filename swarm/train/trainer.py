"""The trainer runs the training thread of a peer, whether that holds the whole model or a stage.

It draws text and takes steps if it holds the whole model, computes the microbatches that reach it, and lets rounds
write to the weights in between. Before each step, it asks the gate (averaging/gate.py).

It waits for each round only in a `sync` run, or if it is alone on a CPU (I3). There a round takes the same cores as a
step, so waiting costs little, and makes the run repeatable.
"""

import asyncio
import concurrent.futures
import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.gate import Reason
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.errors import PeerRefused, one_line
from swarm.events import Warning
from swarm.host import operations
from swarm.host.hardware.device import is_out_of_memory
from swarm.host.hardware.stay_awake import stay_awake
from swarm.network.network import Network
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import PieceLimits, TimeShares
from swarm.pipeline.loss_listener import LossListener
from swarm.pipeline.origin import Origin
from swarm.pipeline.span import Microbatch
from swarm.train.boundary import Boundary
from swarm.train.fast_paths import trials_of
from swarm.train.held_model import HeldModel
from swarm.train.memory.memory_planner import HoldingPlan, MemoryPlanner
from swarm.train.meter import SPEED_WINDOW_S, TrainingMeter
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.schedule import TrainingSchedule
from swarm.train.serving import PipelineService, start_pipeline_service
from swarm.train.stage_steps import STANDBY_POLL_S, poll_interval_s
from swarm.train.step.grpo import GrpoStep
from swarm.train.step.training_step import TrainingStep

WAIT_S = 0.01
"""An idle training thread waits this long for a microbatch, and so do rounds that want to write to the weights."""
DRAIN_S = 15.0
"""A leaving peer waits this long for other peers' microbatches that are still in flight here."""
HURRIED_DRAIN_S = 3.0
"""It waits only this long if it may soon be killed. It can save only afterwards, and a container is given 10 s by
default."""
QUIET_S = 1.5
"""A leaving stage waits until no microbatch has arrived for this long. Other peers may leave at the same time, and
still need this one for their microbatches in flight."""
SYNC_POLL_S = 0.05
NICENESS = 10
SWITCH_S = 0.001
USUAL_THREAD_FLOPS = 40e9
USUAL_STEP_OVERHEAD_S = 0.02
"""A lone peer estimates the time of a step from these, since a measurement would differ from run to run."""


class Trainer(TrainingMeter, LossListener):
    """Runs the training thread, from `start` until `stop`. An error that ends it is stored in `error`.

    Args:
        held: This peer's part of the model, with the swarm's newest weights.
        plan: How that part is held in memory.
        averager: Is told of each inner step, and has the gate.
        schedule: Gives the learning rate.
        network: Connects this peer to other stages.
        boundary: Lets rounds write to the weights between two microbatches.
        device: The device that computes.
        stream: This peer's text, if it holds the first fragment.
        listener: Hears of the losses.
        sampler: Generates the answers of a run with rewards.
        cache_home: The home folder, for compiled code. Without it, no fast path is tried.
    """

    def __init__(
        self,
        held: HeldModel,
        plan: HoldingPlan,
        averager: Averager,
        schedule: TrainingSchedule,
        network: Network,
        boundary: Boundary,
        *,
        device: torch.device,
        stream: TextStream | None,
        sampler: RolloutSampler | None = None,
        cache_home: Path | None = None,
        listener: LossListener,
    ) -> None:
        super().__init__()
        self._run = averager.context.run
        self._averager = averager
        self._gate = averager.gate
        self._network = network
        self._stream = stream
        self._precision = plan.precision
        self._listener = listener
        self.is_whole_model = len(held.fragments) == self._run.fragments
        self.step = build_step(
            held,
            plan,
            averager,
            device=device,
            sampler=sampler,
            cache_home=cache_home,
            remaining_tokens=self._remaining_tokens,
            between=lambda: self.serving.run_pending_work(),
        )
        self.may_compile = self.step.compute.trials.may_compile
        self.serving: PipelineService = network.run(
            start_pipeline_service(
                self._run, self.step, averager, schedule, network, boundary, plan=plan, listener=listener
            )
        )
        self.serving.compute.gradients.subscribe(self._step_for_pipeline)
        if device.type == "cpu" and self.is_whole_model and self._run.averaging.method.has_inner_steps:
            averager.context.keep_step_while_alone(usual_token_s(plan.planner))
        self._origin: Origin | None = None
        """This sends this peer's own text down the pipeline, while it holds the first stage."""
        self._sending: asyncio.Task[None] | None = None
        self._inference_numbers = itertools.count(int(time.time()))
        """These numbers are far below those of the microbatches that train."""
        self._worked_at = 0.0
        self._left_at: float | None = None
        self._drain_s = DRAIN_S
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run_thread, name="training", daemon=True)

    def start(self) -> None:
        self._thread.start()
        if self._stream is not None and not self.is_whole_model:
            self._network.run(self.start_origin(self._stream))

    def hurry(self) -> None:
        """Make `stop` wait only briefly for microbatches in flight. Those that it drops are not counted."""
        self._drain_s = HURRIED_DRAIN_S

    def stop(self) -> None:
        """Finish the step, and the microbatches in flight unless the run is complete. Waits for the thread. It is safe
        to call twice."""
        self._left_at = time.monotonic()
        self.step.close()
        if self._thread.is_alive() and self._origin is not None:
            deadline_s = 0.0 if self._averager.is_complete() else self._drain_s
            with contextlib.suppress(Exception):
                self._network.run(self.stop_origin(deadline_s=deadline_s), timeout_s=2 * self._drain_s)
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    @property
    def tokens(self) -> int:
        """The tokens that this peer has trained. A peer with a part of the model counts that part of each token."""
        return self._tokens if self.is_whole_model else round(self.serving.steps.weighted_tokens)

    @property
    def speed(self) -> float:
        """Fragments times tokens per second that this peer could compute; 0 if not known yet."""
        if self.is_whole_model:
            return self.tokens_per_s * self._run.fragments
        return self.serving.chain.stage_runner.speed

    @property
    def piece_limits(self) -> PieceLimits | None:
        return self.serving.chain.piece_limits

    @property
    def time_shares(self) -> TimeShares | None:
        return self.serving.time_account.shares()

    @property
    def boundary(self) -> Boundary:
        return self.serving.boundary

    def fragment_optimizers(self) -> dict[int, FragmentOptimizer]:
        return self.step.fragments.optimizers()

    def make_room(self) -> None:
        self.step.compute.trials.graphs.make_room()

    def more_progress(self) -> dict[str, Any]:
        stats = self.step.stats if isinstance(self.step, GrpoStep) else None
        return stats._asdict() if stats is not None else {}

    # -- on the training thread -------------------------------------------------------------------------------------

    def _train(self) -> None:
        if self._averager.context.keeps_step():  # for dropout
            torch.default_generator.manual_seed(self._run.seed + self._averager.estimated_tokens())
        with contextlib.suppress(TextClosed):
            while not self._stop.is_set():
                if self._precision is not None and self._precision.error is not None:
                    raise self._precision.error  # found in a microbatch, whose error only goes to its sender
                if self._stream is None or not self.is_whole_model:
                    self._work_for_others()
                else:
                    self._step_or_wait(self._stream)
        if self.is_whole_model or self._left_at is None:
            self._drain(deadline=time.monotonic() + self._drain_s)
        else:
            self._drain(deadline=self._left_at + self._drain_s, quiet_s=QUIET_S)

    def _step_or_wait(self, stream: TextStream) -> None:
        # Other peers train on until they leave, but a step beyond the end would keep a lone peer's run from repeating.
        is_over = self._averager.context.keeps_step() and self._averager.is_complete()
        self._gate.hold_if(is_over, Reason.COMPLETE)
        if self._gate.may_read():
            self.serving.run_pending_work()
            self._train_on(stream.next_batch(self.serving.steps.size.rows))
        else:
            self._idle(poll_interval_s(self._gate))

    def _train_on(self, batch: Batch) -> None:
        steps = self.serving.steps
        stage = self.step.stage
        if self._precision is not None:
            self._precision.before_pass(stage, range(stage.end), Microbatch(batch, self.step.loss, batch.tokens))
        began = time.monotonic()
        self.is_computing = True
        result = steps.updates.train(self.step, batch, scale=steps.size.scale)
        self.is_computing = False
        if not result.is_finite:
            self.on_skipped_step()
            return
        steps.size.record(time.monotonic() - began)
        self.count(batch.numel(), for_others=steps.weighted_tokens)
        self.on_step(result.loss, batch.numel())
        if self._run.averaging.method.is_lockstep:
            self._wait_for_round()
        elif self._averager.context.keeps_step():
            self._finish_due_rounds()

    def _step_for_pipeline(self) -> None:
        """A microbatch was confirmed. Take the steps that are due at once, while their gradients are fresh."""
        steps = self.serving.steps
        before = steps.weighted_tokens
        steps.step_due()
        if steps.weighted_tokens > before and not self.is_whole_model:
            self.record_total(steps.weighted_tokens)

    def on_step(self, loss: float, tokens: int) -> None:
        self.record_loss(loss)
        self._listener.on_step(loss, tokens)

    def on_skipped_step(self) -> None:
        self._listener.on_skipped_step()

    def _remaining_tokens(self) -> int:
        return self._averager.total_tokens() - self._averager.swarm_tokens() if self._left_at is None else 0

    def _wait_for_round(self) -> None:
        """Wait for the round, since the next step of a `sync` run starts from the weights that this one leads to. If
        the round does not finish within `max_round_s`, training continues, and the gradient goes into a later round."""
        deadline = time.monotonic() + self._run.averaging.max_round_s
        while any(self._averager.pending()) and not self._stop.is_set() and time.monotonic() < deadline:
            self._idle(SYNC_POLL_S)

    def _finish_due_rounds(self) -> None:
        """Wait for the rounds that this step has made due, and continue from their results."""
        rounds = self._network.submit(self._averager.finish_due_rounds())
        while not concurrent.futures.wait([rounds], timeout=WAIT_S).done and not self._stop.is_set():
            self.boundary.run_pending()
        for ledger in self._averager.ledgers().values():
            self.boundary.submit(ledger.write_pending_updates)  # that of a large fragment may not be queued yet
        self.boundary.run_pending()

    def _idle(self, wait_s: float) -> None:
        """Let rounds write to the weights, and compute the microbatches of other peers."""
        self.boundary.run_pending(wait_s=wait_s)
        self.serving.run_pending_work(is_idle=True)

    def _work_for_others(self) -> None:
        """Let rounds write to the weights, then do one microbatch, if one comes within `WAIT_S`."""
        self.serving.boundary.run_pending()
        if self.serving.work.run_next(wait_s=WAIT_S if self._gate.may_serve() else STANDBY_POLL_S):
            self._worked_at = time.monotonic()
        self.is_computing = time.monotonic() - self._worked_at < SPEED_WINDOW_S

    def _drain(self, *, deadline: float, quiet_s: float = 0.0) -> None:
        """Work for others until none of their microbatches is here and none has come for `quiet_s`. Those of a complete
        run would count for nothing."""
        while (now := time.monotonic()) < deadline and not self._averager.is_complete():
            if not self.serving.compute.in_flight and now - self._worked_at >= quiet_s:
                break
            self._work_for_others()

    def _run_thread(self) -> None:
        if self.serving.compute.device.type == "cpu":
            lower_thread_priority()
        else:  # a GPU idles whenever this thread waits for the CPU or the GIL
            sys.setswitchinterval(SWITCH_S)
        try:
            if (device := self.serving.compute.device).type != "cpu" and device.index:
                torch.accelerator.set_device_index(device.index)  # each thread begins on GPU 0
            with stay_awake(), operations.track():
                self._train()
                self.serving.steps.step_rest()
        except BaseException as error:
            self.error = _explained(error)
        finally:
            self.serving.work.close()
            with operations.track():
                self.serving.boundary.end_training()

    # -- a stage, on the network's thread ---------------------------------------------------------------------------

    async def start_origin(self, stream: TextStream) -> None:
        """Begin to make microbatches of this peer's own text, since it now serves the first fragment."""
        if self._left_at is None:
            self._origin = self.serving.new_origin(stream, self)
            self._sending = asyncio.create_task(self._send_own_text(self._origin))

    async def _send_own_text(self, origin: Origin) -> None:
        try:
            with contextlib.suppress(TextClosed):  # the peer leaves, and finishes what is in flight
                await self.serving.steps.originate(origin)
            await origin.finish()
        except Exception as error:
            self.error = error
            self._stop.set()

    async def stop_origin(self, *, deadline_s: float) -> None:
        """Send no new microbatches. Those that are not done by the deadline are dropped and not counted."""
        origin = self._origin
        sending = self._sending
        if origin is None or sending is None:
            return
        origin.end()
        await asyncio.wait([sending], timeout=deadline_s)
        await cancel_and_wait([sending])  # first, or it would send the remaining pieces of its step
        await origin.stop()
        self._origin = self._sending = None

    def limit_in_flight(self, planner: MemoryPlanner, held: Collection[int]) -> None:
        """Take only the microbatches that fit into memory beside these fragments, from now on."""
        self.serving.limit_in_flight(planner, held, planner.max_in_flight(held))
        if self._origin is not None:
            self._origin.in_flight_limit.largest = self.serving.chain.max_in_flight

    async def measure_loss(self, batch: Batch) -> float | None:
        """Return the pipeline's loss on a batch that is not trained on; None if it is not finite. Raises NetworkError,
        also while this peer does not serve the first fragment."""
        if self._left_at is not None:
            raise PeerRefused("this peer is leaving")
        answer = await self.serving.chain.infer_own(next(self._inference_numbers), batch)
        return answer.loss if answer.finite else None


def usual_token_s(planner: MemoryPlanner) -> float:
    """Return the time in which a usual CPU trains one token, with this peer's threads."""
    passes = 2 if planner.work.adapters else 3
    compute_s = passes * planner.forward_flop / (torch.get_num_threads() * USUAL_THREAD_FLOPS)
    return compute_s + USUAL_STEP_OVERHEAD_S / planner.run.train.step_tokens


def _explained(error: BaseException) -> BaseException:
    if not is_out_of_memory(error):
        return error
    explained = MemoryError(
        "the device is out of memory in the smallest mode that a running peer can switch to. Close other programs that"
        f" use it, or plan for less with --max-memory ({one_line(error)[:120]})"
    )
    explained.__cause__ = error
    return explained


def lower_thread_priority() -> None:
    """Lower the priority of the calling thread below that of rounds, network handlers and the user's programs. Training
    is no slower, and rounds are faster: one of 10 M parameters with four peers on two cores takes 3.1 s instead of 3.7
    s. Only Linux has priorities for single threads.

    The GIL's switch interval is shortened too, since each small step of a round could wait 5 ms for it."""
    sys.setswitchinterval(SWITCH_S)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)


def build_step(
    held: HeldModel,
    plan: HoldingPlan,
    averager: Averager,
    *,
    device: torch.device,
    sampler: RolloutSampler | None,
    cache_home: Path | None,
    remaining_tokens: Callable[[], int],
    between: Callable[[], None],
) -> TrainingStep:
    """Build the training step of a plan. A run with rewards has a `sampler`. Without a `cache_home`, no fast
    path is tried."""
    run = averager.context.run
    emit = averager.context.emit
    mode = plan.planner.memory_mode
    if sampler is not None and not mode.always_compiles:
        cache_home = None
    trials = trials_of(plan, held, device, cache_home, remaining_tokens=remaining_tokens, emit=emit)
    options = mode.step_options(device)
    options.update(trials=trials, warn=lambda text: emit(Warning(text)))
    if sampler is not None:
        return GrpoStep(held.stage, held.fragments, run, sampler, prompts_at_once=plan.prompts_at_once, **options)
    return TrainingStep(held.stage, held.fragments, run, between=between, **options)
