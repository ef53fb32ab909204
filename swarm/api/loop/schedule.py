"""Keeps a learning-rate scheduler at the swarm's position, which advances faster than one peer's steps."""

from __future__ import annotations

import copy
import warnings
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from swarm.errors import ConfigError

SCHEDULED_KEYS = ("lr", "momentum", "betas")
_LEAVE_OUT = "leave it out; it then follows this peer's own steps"


class SwarmSchedule:
    """The loop still steps the scheduler. That step is undone before the next one, so that the scheduler can also
    stand still, and never passes its end."""

    def __init__(self, scheduler: LRScheduler) -> None:
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            what = f"the scheduler {type(scheduler).__name__} cannot follow the swarm"
            raise ConfigError(what, why="it is no LRScheduler that depends on the step alone", do=_LEAVE_OUT)
        self._scheduler = scheduler
        self._position = self._own_position() or 0
        self._saved: tuple[dict[str, Any], list[dict[str, Any]]] | None = None

    def check_stepped(self) -> None:
        """Call it before `move_to`. Raises ConfigError if the scheduler counts epochs instead of steps."""
        if self._saved is not None and self._own_position() == self._position:
            what = "the scheduler was not stepped after the last optimizer step"
            raise ConfigError(what, why="only a scheduler that counts steps can follow the swarm", do=_LEAVE_OUT)

    def move_to(self, position: int) -> None:
        """Set the rates of the step with this number, counted from 0. The position never decreases."""
        scheduler, groups = self._scheduler, self._scheduler.optimizer.param_groups
        if self._saved is None:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")  # before the first step
                self._advance(position)
        else:
            scheduler.load_state_dict(self._saved[0])
            for group, values in zip(groups, self._saved[1], strict=False):
                group.update(values)
            self._advance(position)
        rates = [{key: copy.deepcopy(group[key]) for key in SCHEDULED_KEYS if key in group} for group in groups]
        self._saved = scheduler.state_dict(), rates

    def _advance(self, position: int) -> None:
        while self._position < position:
            self._scheduler.step()
            self._position += 1

    def _own_position(self) -> int | None:
        """None for `ChainedScheduler`, which does not count."""
        return getattr(self._scheduler, "last_epoch", None)
