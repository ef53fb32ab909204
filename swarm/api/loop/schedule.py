"""Keeps a learning-rate scheduler at the swarm's position, which advances faster than one peer's steps."""

import copy
import warnings
from typing import Any

from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau

from swarm.errors import ConfigError

SCHEDULED_KEYS = ("lr", "momentum", "betas")
JUDGED_STEPS = 16
"""Over fewer steps, those that a GradScaler skips could look like a scheduler of batches"""
_LEAVE_OUT = "leave it out; it then follows this peer's own steps"


class SwarmSchedule:
    """The loop steps the scheduler, which is left alone for as long as the swarm advances by one with each step. After
    that the loop's step is undone before the next one, so that the scheduler can stand still, and never passes its end.
    """

    def __init__(self, scheduler: LRScheduler) -> None:
        scheduler = scheduler if isinstance(scheduler, LRScheduler) else getattr(scheduler, "scheduler", scheduler)
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            what = f"the scheduler {type(scheduler).__name__} cannot follow the swarm"
            raise ConfigError(what, why="it is no LRScheduler that depends on the step alone", do=_LEAVE_OUT)
        self._scheduler = scheduler
        self._position = self._swarm_position = self._optimizer_steps = self._scheduler_steps = 0
        self._follows = False
        self._saved: tuple[dict[str, Any], list[dict[str, Any]]] | None = None

    def check_stepped(self) -> None:
        """Check that the loop steps the scheduler once for each optimizer step. Call it before `move_to`. Raises
        ConfigError if the scheduler counts epochs or batches instead of steps."""
        if self._saved is None:
            return
        self._optimizer_steps += 1
        self._scheduler_steps += abs(self.own_position() - self._position)
        counts_batches = self._follows and JUDGED_STEPS <= self._optimizer_steps < self._scheduler_steps / 1.5
        if counts_batches or not self._scheduler_steps:
            what = "the scheduler was not stepped once after each optimizer step"
            raise ConfigError(what, why="only a scheduler that counts steps can follow the swarm", do=_LEAVE_OUT)

    def move_to(self, position: int) -> None:
        """Set the rates of the step with this number, counted from 0. The position never decreases."""
        scheduler = self._scheduler
        groups = self._scheduler.optimizer.param_groups
        if self._saved is None:
            self._position = self.own_position()
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")  # before the first step
                self._advance(position)
        elif not self._follows and position == self._swarm_position + 1:
            self._position = self.own_position()
        else:
            self._follows = True
            scheduler.load_state_dict(self._saved[0])
            for group, values in zip(groups, self._saved[1], strict=False):
                group.update(values)
            self._advance(position)
        rates = [{key: copy.deepcopy(group[key]) for key in SCHEDULED_KEYS if key in group} for group in groups]
        self._saved = (scheduler.state_dict(), rates)
        self._swarm_position = position

    def _advance(self, position: int) -> None:
        while self._position < position:
            self._scheduler.step()
            self._position += 1
            self._follows = True

    def own_position(self) -> int:
        counter: Any = self._scheduler
        while isinstance(counter, ChainedScheduler):  # which does not count
            counter = counter._schedulers[0]
        return int(counter.last_epoch)
