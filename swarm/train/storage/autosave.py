"""Writes checkpoints while a peer trains, and warns where that fails."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.averaging.averager import Averager
from swarm.errors import HomeError
from swarm.events import Event, Warning
from swarm.host.write_budget import WriteBudget
from swarm.train.storage import checkpoint, thinning
from swarm.train.storage.checkpoint import Checkpoint

AUTOSAVE_S = 60.0
"""the shortest interval; large checkpoints are written less often, so that the disk does not wear out"""


class Autosave:
    """For one run. Any thread may write; a lock keeps two that write at once from deleting each other's files."""

    def __init__(self, emit: Callable[[Event], None], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._emit, self._clock = emit, clock
        self._lock = threading.Lock()
        self._written: list[str] = []
        """digests of the states in the newest checkpoint"""
        self._budget = WriteBudget.for_checkpoints(clock())
        self._next_at = self._budget.started_at + AUTOSAVE_S

    def is_due(self) -> bool:
        return self._clock() >= self._next_at

    def write(
        self, folder: Path, averager: Averager, position: Callable[[], dict[str, Any]], *, num_fragments: int
    ) -> None:
        """Save the global state as it is now, unless the newest checkpoint has it. `position()`: where this peer is in
        its text; `num_fragments`: of the run. A full disk is a warning, and training continues."""
        with self._lock:
            began, states = self._clock(), averager.states()
            newest = [state.digest for state in states]
            self._next_at = began + AUTOSAVE_S
            if not states or newest == self._written:
                return
            num_bytes = sum(state.weights.nbytes + sum(buffer.nbytes for buffer in state.buffers) for state in states)
            try:
                saved = Checkpoint(states, position(), averager.commits(states))
                path = checkpoint.write_checkpoint(folder, saved, num_fragments=num_fragments, keep=None)
                self._written, num_bytes = newest, thinning.checkpoint_bytes(path)
                thinning.thin_out(folder)
            except HomeError as error:  # without its advice, which is for a peer that starts
                self._emit(Warning(f"a checkpoint was not written, training goes on: {error.summary}"))
            except OSError as error:  # an older checkpoint cannot be read
                self._emit(Warning(f"a checkpoint was not written, training goes on: {error}"))
            self._next_at = began + max(AUTOSAVE_S, self._budget.interval_s(num_bytes, began))
