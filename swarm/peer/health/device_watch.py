"""What a peer does with its device while the run lasts: it times it once seats are scarce, and checks it again when its
updates stop agreeing with the others' (averaging/state/agreement.py)."""

import contextlib
import math
import time
from collections.abc import Callable
from pathlib import Path

import torch

from swarm.averaging.averager import Averager
from swarm.errors import SwarmError
from swarm.events import Warning
from swarm.host.hardware.device import device_name
from swarm.train.checks.device_check import DeviceFull, measure_flops, repeat_check

FULL_DEVICE_WAIT_S = 600.0


class DeviceWatch:
    """Times this peer's device, and checks it again if its updates are flagged.

    `weights`: as in `PeerConfig`."""

    def __init__(
        self,
        averager: Averager,
        device: torch.device,
        *,
        weights: str,
        home: Path,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._averager = averager
        self._context = averager.context
        self._device = device
        self._weights = weights
        self._home = home
        self._is_timed = False
        self._clock = clock
        self._may_check_at = -math.inf
        self.error: SwarmError | None = None
        """Set if the device has failed its check, so that the peer must stop"""

    def poll(self) -> None:
        """Time or check the device if that is due, on the network's event loop. The work itself waits until the device
        is between two microbatches."""
        if not self._is_timed and any(roster and roster.by_speed for roster in self._context.rosters.values()):
            self._is_timed = True
            self._context.schedule_at_boundary(self._time)
        if self._context.work_report.is_flagged and self._clock() >= self._may_check_at:
            self._may_check_at = math.inf
            self._context.schedule_at_boundary(self._check)

    def _time(self) -> None:
        share = max(1, len(self._averager.held())) / self._context.run.fragments
        with contextlib.suppress(RuntimeError):  # without free memory, this peer takes no part in trials
            self._context.record_flops(measure_flops(self._device) / share)

    def _check(self) -> None:
        name = device_name(self._device)
        try:
            problem = repeat_check(self._device, self._weights, self._home)
        except DeviceFull as error:
            self._may_check_at = self._clock() + FULL_DEVICE_WAIT_S
            self._context.emit(Warning(f"{error.what}, which this peer will try again later"))
            return
        if problem:
            do = "let it cool, and start this peer again"
            self.error = SwarmError(f"the {name} has failed its self-check", why=problem, do=do)
        else:
            text = f"the {name} has passed its self-check. Start this peer again to check its model and text too"
            self._context.emit(Warning(text))
