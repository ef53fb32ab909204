"""`swarm.TrainerCallback`: lets a trainer of transformers or TRL join a swarm. See docs/python.md."""

import inspect
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from functools import partial, update_wrapper
from types import FrameType
from typing import Any

import torch
import transformers
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from transformers import TrainerControl, TrainerState, TrainingArguments

from swarm.api.loop.loop_peer import LoopPeer, peer_config
from swarm.api.optimizer import Optimizer
from swarm.errors import ConfigError
lazy from swarm.api.node.node_peer import NodePeer

WATCH_S = 0.5
_SUSPENDABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_RUN_OPTIONS = (
    "join", "run_name", "private", "steps_per_round", "progress", "method", "method_options", "codec", "codec_options",
    "bits", "outer_learning_rate", "outer_momentum",
)  # fmt: skip


class TrainerCallback(transformers.TrainerCallback):
    """Makes `trainer.train()` start, resume or join a run, as `swarm.Optimizer` does for a plain loop. Experimental.

    The run is as long as the training of its first peer would be alone. The learning rate follows the swarm, each peer
    shuffles its data differently or reads its share of a stream, and the trainer stops when the run is complete.

    Args:
        **options: The keyword arguments of `swarm.Optimizer`, except those about the steps and the scheduler.
    """

    def __init__(self, **options: Any) -> None:
        peer_options = {key: value for key, value in options.items() if key not in _RUN_OPTIONS}
        peer_config(options.get("join"), peer_options)  # a mistake should not wait for the data to be prepared
        self._options = options
        self._peer: LoopPeer | NodePeer | None = None

    @property
    def digest(self) -> str:
        """SHA-256 of the swarm's newest weights, as `swarm.Optimizer.digest`."""
        return self._started().digest

    def invite(self, uses: int = 1) -> str:
        """Return an invitation for `uses` people, as `swarm.Optimizer.invite` does."""
        return self._started().invite(uses)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        optimizer = parts["optimizer"]
        scheduler = getattr(parts["lr_scheduler"], "scheduler", parts["lr_scheduler"])
        counts_steps = isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)
        options = {"steps": state.max_steps, "scheduler": scheduler if counts_steps else None, **self._options}
        wrapped = Optimizer(parts["model"], optimizer, steps_per_epoch=1, start_step=state.global_step, **options)
        peer = self._peer = wrapped._peer
        peer.allow_own_schedule()  # a trainer's other kinds of scheduler follow a metric
        loop = _trainer_frame()
        if loop is not None:
            peer.check_rows(loop.f_locals["self"].train_dataset, loop.f_locals["self"].eval_dataset)
        # in place of two callbacks around the step, between which an exception would leave the weights locked
        step = getattr(optimizer.step, "local_step", optimizer.step)  # an earlier train() may have wrapped it
        optimizer.step = update_wrapper(partial(peer.step, step), step)  # with the scheduler's mark on it
        optimizer.step.local_step = step
        if loop is not None:
            _close_after_training(peer, loop)
        sampler = _shuffling_sampler(parts["train_dataloader"])
        if sampler is None and loop is not None:
            _share_batches(peer, loop.f_locals["self"])
        elif sampler is not None and peer.seed is not None:
            _reseed(sampler, peer.seed)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        if self._started().is_finished:  # what the trainer does after its last step
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"
            control.should_evaluate |= args.eval_strategy == "steps"
        self._finish_if_stopping(control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        self._finish_if_stopping(control)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        self._started().finish()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        if self._peer is not None:
            self._peer.record_loss(parts["logs"].get("loss"))

    def _finish_if_stopping(self, control: TrainerControl) -> None:
        """Before the trainer evaluates and saves the model for the last time, or loads its best one."""
        if control.should_training_stop:
            self._started().finish()

    def _started(self) -> LoopPeer | NodePeer:
        if self._peer is None:
            raise ConfigError("the trainer has not joined a run yet", do="call trainer.train() first")
        return self._peer


def _shuffling_sampler(loader: Any) -> Any:
    """The loader's sampler, or None if the order of the data does not depend on a seed, as in a stream."""
    sampler = loader.get_sampler() if hasattr(loader, "get_sampler") else None
    return sampler if hasattr(sampler, "initial_seed") or hasattr(sampler, "generator") else None


def _reseed(sampler: Any, seed: int) -> None:
    """A sampler without a generator draws from the global one, which the peer has seeded."""
    if hasattr(sampler, "initial_seed"):  # accelerate's, which seeds its generator again in each epoch
        sampler.initial_seed = seed
    elif isinstance(sampler.generator, torch.Generator):
        sampler.generator.manual_seed(seed)


def _share_batches(peer: LoopPeer | NodePeer, trainer: transformers.Trainer) -> None:
    """Make the trainer take the batches of each step from this peer's share of the epoch."""
    take = partial(type(trainer).get_batch_samples, trainer)
    shares: dict[Iterator[Any], Iterator[Any]] = {}

    def get_batch_samples(epoch: Iterator[Any], *arguments: Any) -> Any:
        if epoch not in shares:
            shares.clear()
            shares[epoch] = peer.batch_share().select(epoch)
        return take(shares[epoch], *arguments)

    vars(trainer)["get_batch_samples"] = get_batch_samples


def _trainer_frame() -> FrameType | None:
    """Find the frame of the trainer's method that has called the callback."""
    callers = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((frame for frame in callers if isinstance(frame.f_locals.get("self"), transformers.Trainer)), None)


def _close_after_training(peer: LoopPeer | NodePeer, loop: FrameType) -> None:
    """A trainer does not tell its callbacks of an exception. So a thread waits until the trainer's method with the
    frame `loop` has returned, and then releases what is left."""
    trainer_thread = threading.get_ident()

    def is_training() -> bool:
        top = sys._current_frames().get(trainer_thread)
        if top is None:
            return False
        stack = [frame for frame, _ in traceback.walk_stack(top)]
        # The trainer goes on during the walk, and a generator that has yielded meanwhile no longer has a caller.
        is_cut_short = bool(stack[-1].f_code.co_flags & _SUSPENDABLE)
        return is_cut_short or loop in stack

    def watch() -> None:
        while is_training():
            time.sleep(WATCH_S)
        peer.abandon()

    threading.Thread(target=watch, name="trainer-watch", daemon=True).start()
