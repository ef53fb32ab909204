"""The training thread, and what the trainers of a whole model and of a stage share: start, stop and errors."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.state.control import NO_CHANGES
from swarm.config import RunConfig
from swarm.errors import one_line
from swarm.host.hardware.device import is_out_of_memory
from swarm.host.hardware.stay_awake import stay_awake
from swarm.network.network import Network
from swarm.network.wire.records import PieceLimits
from swarm.train.loop.boundary import Boundary
from swarm.train.loop.meter import TrainingMeter
from swarm.train.loop.serving import PipelineService
from swarm.train.loop.stage_steps import STANDBY_POLL_S
from swarm.train.optim.fragment_optimizer import FragmentOptimizer

WAIT_S = 0.01
"""how long an idle training thread waits for a microbatch; rounds that want to write to the weights wait as long"""
DRAIN_S = 15.0
"""How long a leaving peer waits for other peers' microbatches that are still in flight here"""
NICENESS = 10
SWITCH_S = 0.001


class Trainer(TrainingMeter, ABC):
    def __init__(
        self,
        run: RunConfig,
        serving: PipelineService,
        averager: Averager,
        network: Network,
        *,
        on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        """`on_step(loss, tokens)` is called after each inner step or microbatch of this peer's own text."""
        super().__init__()
        self._run, self._serving, self._averager, self._network = run, serving, averager, network
        self._on_step = on_step
        self.on_skipped_step: Callable[[], None] = lambda: None
        """called instead of `on_step` if the loss or a gradient is not finite"""
        self._changes = NO_CHANGES
        self._weight_decay = run.train.weight_decay
        self._worked_at = 0.0
        self._discards: dict[int, int] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run_thread, name="training", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Finish what is under way; returns when the training thread has ended. Safe to call twice."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    @property
    @abstractmethod
    def speed(self) -> float:
        """Fragments times tokens per second that this peer could compute; 0 if not known yet."""

    @property
    def piece_limits(self) -> PieceLimits | None:
        return self._serving.chain.piece_limits

    @property
    def boundary(self) -> Boundary:
        return self._serving.boundary

    def fragment_optimizers(self) -> dict[int, FragmentOptimizer]:
        return self._serving.steps.optimizers.by_fragment()

    @abstractmethod
    def _train(self) -> None:
        """On the training thread: train until `_stop` is set, then finish what other peers have sent."""

    def _stepped(self, loss: float, tokens: int) -> None:
        self.record_loss(loss)
        self._on_step(loss, tokens)

    def _update_optimizers(self, decay_scale: float = 1.0) -> None:
        """Reset the optimizers of fragments whose drift was discarded, since their moments belong to other weights, and
        give all of them the weight decay for the run's present length."""
        for index, ledger in self._averager.ledgers().items():
            if ledger.num_discards != self._discards.get(index, 0):
                self._discards[index] = ledger.num_discards
                self._serving.steps.optimizers.restart(index)
        if (changes := self._averager.changes()) != self._changes:
            self._changes = changes
            self._weight_decay = changes.applied_to(self._run).train.weight_decay
        for optimizer in self.fragment_optimizers().values():
            optimizer.set_weight_decay(decay_scale * self._weight_decay)

    def _work_for_others(self) -> None:
        """Let rounds write to the weights, then do one microbatch, if one comes within `WAIT_S`."""
        self._serving.boundary.run_pending()
        if self._serving.work.run_next(wait_s=WAIT_S if self._averager.may_train() else STANDBY_POLL_S):
            self._worked_at = time.monotonic()

    def _drain(self, *, deadline: float, quiet_s: float = 0.0) -> None:
        """Work for others until none of their microbatches is here and none has come for `quiet_s`."""
        while (now := time.monotonic()) < deadline:
            if not self._serving.compute.in_flight and now - self._worked_at >= quiet_s:
                break
            self._work_for_others()

    def _run_thread(self) -> None:
        if self._serving.compute.device.type == "cpu":
            lower_thread_priority()
        else:  # a GPU idles whenever this thread waits for the CPU or the GIL
            sys.setswitchinterval(SWITCH_S)
        try:
            if (device := self._serving.compute.device).type != "cpu" and device.index:
                torch.accelerator.set_device_index(device.index)  # each thread begins on GPU 0
            with stay_awake():
                self._train()
            self._serving.steps.step_rest()
        except BaseException as error:
            self.error = _explained(error)
        finally:
            self._serving.work.close()
            self._serving.boundary.end_training()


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
