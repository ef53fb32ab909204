"""Keeps a script's learning rate at the swarm's position, which advances faster than one peer's steps."""

import contextlib
import copy
import gc
import warnings
from collections.abc import Iterator
from functools import cached_property
from typing import Any

import torch
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from swarm.api.loop.model_parts import num_ranks
from swarm.api.loop.usual_count import UsualCount
from swarm.errors import ConfigError

SCHEDULED_KEYS = ("lr", "momentum", "betas")
LENGTH_KEYS = ("T_max", "T_0", "step_size", "total_steps", "total_iters")
BY_STEPS = 0.0
"""The number of epochs of a scheduler that counts steps or batches"""


class SwarmSchedule:
    """The loop steps the scheduler, which is left alone for as long as the swarm advances by one with each step. After
    that the loop's step is undone before the next one, so that the scheduler can stand still, and never passes its end.

    How often the loop steps it, with each batch, step or epoch, is observed unless `steps_per_epoch` says so."""

    def __init__(self, scheduler: LRScheduler, steps: int, steps_per_epoch: int | None = None) -> None:
        is_per_rank = getattr(scheduler, "step_with_optimizer", False) and not getattr(scheduler, "split_batches", True)
        self._per_call = num_ranks() if is_per_rank else 1
        """accelerate's wrapper steps a scheduler once for each rank"""
        scheduler = scheduler if isinstance(scheduler, LRScheduler) else getattr(scheduler, "scheduler", scheduler)
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            raise ConfigError(
                f"the scheduler {type(scheduler).__name__} cannot follow the swarm",
                why="it is no LRScheduler that depends on the step alone",
                do="leave it out",
            )
        self._scheduler = scheduler
        self._steps = steps
        self._steps_per_epoch = steps_per_epoch
        self.noted_epochs: float | None = None
        """What an earlier start or another peer has observed"""
        self._per_step = UsualCount()
        self._epoch_start: float | None = None
        """The place in the data at which the first whole epoch of this start has begun"""
        self._ended_epochs = 0
        self._own_epochs: float | None = None
        self._count = 0
        self._position = 0
        self._follows = False
        self.target: int | None = None
        """The last argument of `set_count`"""
        self._saved: tuple[dict[str, Any], list[dict[str, Any]]] | None = None

    @property
    def name(self) -> str:
        """Tells apart the schedulers of friends whose scripts differ."""
        lengths = [vars(self._scheduler)[key] for key in LENGTH_KEYS if key in vars(self._scheduler)]
        return f"{type(self._scheduler).__name__[:40]}{lengths}"

    @property
    def epochs(self) -> float | None:
        """How many epochs the run has for this scheduler, `BY_STEPS`, or None while that is unknown."""
        if self._steps_per_epoch is not None:
            return self._per_call * self._steps / self._steps_per_epoch
        if self._per_step.value:
            return BY_STEPS
        return self._own_epochs or self.noted_epochs

    @property
    def lacks_epochs(self) -> bool:
        """Whether the scheduler counts epochs of an unknown length."""
        return self._per_step.value == 0 and not self.epochs

    def observe(self, place: float, *, is_regular: bool = True) -> None:
        """Note how often the loop has stepped the scheduler since the last `move_to`.

        Args:
            place: How far the loop is in its data, in steps.
            is_regular: False if the last step was not an ordinary one, as when a GradScaler has skipped it.
        """
        if self._saved is None:
            self._epoch_start = None if place else 0  # a checkpoint may be from the middle of an epoch
            return
        stepped = max(0, self.own_count() - self._count)
        if is_regular:
            self._per_step.add(stepped)
        if stepped and self._epoch_start is None:
            self._epoch_start = place
        elif stepped and self._epoch_start is not None and place > self._epoch_start:
            self._ended_epochs += stepped
            self._own_epochs = self._ended_epochs * self._steps / (place - self._epoch_start)

    def move_to(self, position: int, *, restored: int = 0) -> None:
        """Set the rates of the step with this number, counted from 0. The position never decreases.

        `restored` is the step of the script's own checkpoint."""
        if self._saved is None:
            self._follows = position > (restored if self.own_count() else 0)
        else:
            self._follows |= position != self._position + 1
        self.set_count(self._count_at(position) if self._follows else None)
        self._position = position

    def set_count(self, target: int | None) -> None:
        """Undo the loop's steps of the scheduler, and advance it to this count. With None, the loop's steps stay."""
        groups = self._scheduler.optimizer.param_groups
        if target is None or self._saved is None:
            self._count = self.own_count()
        else:
            self._scheduler.load_state_dict(self._saved[0])
            for group, values in zip(groups, self._saved[1], strict=False):
                group.update(values)
        self._advance(target or 0)
        rates = [{key: copy.deepcopy(group[key]) for key in SCHEDULED_KEYS if key in group} for group in groups]
        self._saved = (self._scheduler.state_dict(), rates)
        self.target = target

    def _count_at(self, position: int) -> int | None:
        if self.epochs is None or self.lacks_epochs:
            return None
        if self.epochs == BY_STEPS:
            return position * (self._per_step.value or self._per_call)
        return int(round(position * self.epochs / self._steps, 6))

    def _advance(self, count: int) -> None:
        if self._count >= count:
            return
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")  # before the first step
            for _ in range(self._count, count):
                self._scheduler.step()
        self._count = count

    def own_count(self) -> int:
        """How often the scheduler has been stepped."""
        counter: Any = self._scheduler
        while isinstance(counter, ChainedScheduler):  # which does not count
            counter = counter._schedulers[0]
        return int(counter.last_epoch)

    def own_steps(self) -> int:
        """The optimizer steps that `own_count` stands for, as far as that is known before the first one."""
        return self.own_count() // self._per_call * (self._steps_per_epoch or 1)


@contextlib.contextmanager
def scaled_rate(optimizer: torch.optim.Optimizer, factor: float) -> Iterator[None]:
    """Multiply the learning rates for one step."""
    groups = [group for group in optimizer.param_groups if factor != 1 and group.get("lr") is not None]
    rates = [(group, group["lr"], group["lr"] * factor) for group in groups]
    try:
        for group, _, scaled in rates:
            group["lr"] = scaled
        yield
    finally:
        for group, rate, scaled in rates:
            if group["lr"] is scaled:  # else the optimizer or its closure has set a new one
                group["lr"] = rate


class OwnSchedule:
    """Finds out whether a script that has passed no scheduler has a schedule nevertheless."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._rate: object = None
        self._has_fallen = False
        self.reads_position = False
        """Whether the script has asked for the swarm's position, from which it can compute its rate"""

    def before_step(self) -> None:
        rate = self._optimizer.param_groups[0].get("lr")
        self._has_fallen |= isinstance(rate, float) and isinstance(self._rate, float) and rate < self._rate

    def after_step(self) -> None:
        """An optimizer may have set its own rate, which is no schedule."""
        self._rate = self._optimizer.param_groups[0].get("lr")

    def counts_own_steps(self) -> bool:
        """Whether the schedule depends on the loop's own count. One that follows a metric is right at any position."""
        if self._schedulers:
            return not any(isinstance(one, ReduceLROnPlateau) for one in self._schedulers)
        return self._has_fallen and not self.reads_position

    @cached_property
    def _schedulers(self) -> list[LRScheduler]:
        """An optimizer has no list of its schedulers."""
        found = (one for one in gc.get_objects() if issubclass(type(one), LRScheduler))
        return [one for one in found if getattr(one, "optimizer", None) == self._optimizer]
