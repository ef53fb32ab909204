"""What a peer does with its device while the run lasts: it times it once seats are scarce, and checks it again when its
updates stop agreeing with the others' (averaging/state/agreement.py)."""

import contextlib
from pathlib import Path

import torch

from swarm.averaging.averager import Averager
from swarm.events import Warning
from swarm.host.hardware.device import device_name
from swarm.train.holding.checks.device_check import measure_flops, repeat_check


class DeviceWatch:
    def __init__(self, averager: Averager, device: torch.device, *, weights: str, home: Path) -> None:
        """`weights`: as in `PeerConfig`."""
        self._averager = averager
        self._context = averager.context
        self._device = device
        self._weights = weights
        self._home = home
        self._is_timed = False
        self._is_checked = False

    def poll(self) -> None:
        """On the network's event loop. The work itself waits until the device is between two microbatches."""
        if not self._is_timed and any(roster and roster.by_speed for roster in self._context.rosters.values()):
            self._is_timed = True
            self._context.schedule_at_boundary(self._time)
        if not self._is_checked and self._context.work_report.is_flagged:
            self._is_checked = True
            self._context.schedule_at_boundary(self._check)

    def _time(self) -> None:
        share = max(1, len(self._averager.held())) / self._context.run.fragments
        with contextlib.suppress(RuntimeError):  # without free memory, this peer takes no part in trials
            self._context.flops = measure_flops(self._device) / share

    def _check(self) -> None:
        name = device_name(self._device)
        if problem := repeat_check(self._device, self._weights, self._home):
            text = f"the {name} has failed its self-check: {problem}. Let it cool, and start this peer again"
        else:
            text = f"the {name} has passed its self-check. Start this peer again to check its model and text too"
        self._context.emit(Warning(text))
