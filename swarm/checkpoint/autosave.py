"""Decides when a peer that trains writes a checkpoint. store/garbage.py decides which ones are kept.

A state in files reads from the newest checkpoint, which is thus its only copy (averaging/state/state_source.py).
"""

import contextlib
import json
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from swarm.averaging.averager import Averager
from swarm.averaging.context import DAMAGE_ADVICE
from swarm.averaging.decisions.common_versions import MOST_INTERVALS
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.state_store import StateStore
from swarm.checkpoint import checkpoint
from swarm.checkpoint import state_io as state_file
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.errors import DiskFull, HomeError, StateError
from swarm.events import Bus, Warning
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.host.hardware.write_budget import MAX_APPENDED_ROUNDS
from swarm.store import garbage
from swarm.store.garbage import RunObjects
from swarm.units import format_bytes

AUTOSAVE_S = 60.0
"""The shortest interval; large checkpoints are written less often, so that the disk does not wear out"""
MAX_UNSAVED_S = 600.0
"""For how long a peer trains on while its checkpoints fail, if no other peer has its fragments"""
FAILURE_TOPIC = "failing checkpoints"
STAGE_CHECKPOINTS = 20
"""A pipeline stage may have the only copy of its fragments, so it also writes at least this many per run"""
NOT_WRITTEN = "a checkpoint was not written"


class Autosave:
    """Writes the checkpoints of one run. Thread-safe: a lock keeps writers from deleting each other's files.

    `tokens`: the progress of the newest checkpoint."""

    def __init__(
        self,
        bus: Bus,
        *,
        clock: Callable[[], float] = time.monotonic,
        store: StateStore | None = None,
        tokens: int = 0,
    ) -> None:
        self._bus = bus
        self._clock = clock
        self._lock = threading.Lock()
        self._written: list[str] = []
        """The digests of the states in the newest checkpoint"""
        self._tokens = 0
        """The progress at the last attempt"""
        self._states = store or StateStore()
        self._budget = self._states.checkpoint_budget(clock())
        self._next_at = self._budget.started_at + AUTOSAVE_S
        self._latest_at = self._next_at
        """Until this time, a peer waits for versions that other holders save too"""
        self.versions: dict[int, int] = {}
        """The version of each fragment in the newest checkpoint"""
        self._initial: Path | None = None
        """The newest checkpoint, if it has only untrained fragments"""
        self._failing_since: float | None = None
        self._room_check_at = self._next_at
        self._saved_tokens = tokens

    def has_saved(self, states: Sequence[GlobalState]) -> bool:
        """Whether the newest checkpoint has these states."""
        return [state.digest for state in states] == self._written

    def keeps_failing(self) -> bool:
        return self._failing_since is not None and self._clock() - self._failing_since >= MAX_UNSAVED_S

    def lacks_room(self, store: RunStore, states: Sequence[GlobalState]) -> bool:
        """Whether a checkpoint would fail now, since the next one may be hours away. It looks once a minute."""
        if self._failing_since is not None or self._clock() < self._room_check_at:
            return False
        self._room_check_at = self._clock() + AUTOSAVE_S
        with contextlib.suppress(OSError):  # a checkpoint is being deleted
            return not garbage.has_room(store, _new_bytes(store, states))
        return False

    def unsaved_tokens(self, states: Sequence[GlobalState]) -> int:
        """The progress of these states that no checkpoint has."""
        return max(0, max((state.tokens for state in states), default=0) - self._saved_tokens)

    def is_due(self, averager: Averager | None = None) -> bool:
        held = [] if averager is None else averager.states()
        if self._failing_since is None and any(state.num_replayed_steps >= MAX_APPENDED_ROUNDS for state in held):
            return True
        if averager is not None and 0 < len(held) < averager.context.run.fragments:
            unsaved_tokens = min(state.tokens for state in held) - self._tokens
            if unsaved_tokens * STAGE_CHECKPOINTS >= averager.total_tokens():
                return True
        if averager is not None and averager.common_versions.has_company:
            return bool(averager.common_versions.due) or self._clock() >= self._latest_at
        return self._clock() >= self._next_at

    def write(
        self,
        store: RunStore,
        averager: Averager,
        position: Callable[[], dict[str, Any]],
        *,
        num_fragments: int,
        is_regular: bool = False,
        states: list[GlobalState] | None = None,
    ) -> None:
        """Save the global state as it is now, unless the newest checkpoint has it. `position()`: where this peer is in
        its text; `num_fragments`: of the run. A regular checkpoint has the common versions instead, if they are due.
        A stopping peer names the `states`.

        Raises HomeError if it cannot be written, and StateError if the state is damaged, so that no later attempt can
        succeed. While the peer trains, it also warns."""
        with self._lock:
            began = self._clock()
            common = averager.common_versions
            is_stopping = states is not None
            if states is None:
                states = common.due if is_regular and common.due else averager.states()
            common.on_saved(0.0)
            newest = [state.digest for state in states]
            problem = None
            self._next_at, self._tokens = began + AUTOSAVE_S, min((state.tokens for state in states), default=0)
            if not states or newest == self._written:
                self._latest_at = self._next_at
                return
            if any(state.has_damaged_files for state in states):
                self._latest_at = self._next_at
                raise StateError(NOT_WRITTEN, why="the weights have changed on disk", do=DAMAGE_ADVICE)
            num_bytes = sum(state.num_bytes for state in states)
            reserved_bytes = self._states.reserved_disk_bytes(states)
            has_written = False
            try:
                _require_room(store, states)
                has_written = True
                saved = Checkpoint(states, position(), averager.commits(states))
                path = checkpoint.write_checkpoint(store, saved, num_fragments=num_fragments)
                for state in states:
                    state_file.rebase(state, RunObjects(store).path(state.digest))
                self._replace_initial(store, path, states)
                garbage.make_room(store, reserved_bytes)
                self._written, num_bytes = newest, garbage.checkpoint_bytes(store, path)
                self.versions = {state.fragment: state.version for state in states}
                self._saved_tokens = self._tokens
                garbage.thin_out(store)
            except HomeError as error:  # without its advice, which is for a peer that starts
                problem = error.summary
            except OSError as error:  # an older checkpoint cannot be read
                problem = str(error)
            if any(state.has_damaged_files for state in states):
                self._bus.emit(Warning(f"{NOT_WRITTEN}: {problem}. {DAMAGE_ADVICE}"))
                raise StateError(NOT_WRITTEN, why=problem or "", do=DAMAGE_ADVICE)
            if self._written != newest:
                if self._failing_since is None:
                    self._failing_since = began
                    if not is_stopping and not averager.leaving:
                        self._bus.emit(Warning(f"{NOT_WRITTEN}: {problem}", FAILURE_TOPIC))
                wears_disk = has_written and self._budget.steady_interval_s(num_bytes) > MAX_UNSAVED_S
                self._next_at = self._latest_at = began + (MAX_UNSAVED_S if wears_disk else AUTOSAVE_S)
                raise HomeError(NOT_WRITTEN, why=problem or "", do="free some disk space, and leave the peer running")
            if self._failing_since is not None and not is_stopping:
                self._bus.emit(Warning("checkpoints are written again", FAILURE_TOPIC, is_over=True))
            self._failing_since = None
            interval_s = max(AUTOSAVE_S, self._budget.interval_s(num_bytes, began))
            self._next_at = began + interval_s
            self._latest_at = began + MOST_INTERVALS * interval_s
            common.on_saved(interval_s)

    def _replace_initial(self, store: RunStore, path: Path, states: Sequence[GlobalState]) -> None:
        """A stage loads its fragments one by one. The first checkpoint is kept longest, so it should have them all."""
        is_initial = not any(state.tokens for state in states)
        if self._initial is not None and is_initial and self.versions.keys() <= {one.fragment for one in states}:
            garbage.drop(store, [self._initial])
        self._initial = path if is_initial else None


def save_position(store: RunStore, states: Sequence[GlobalState], position: dict[str, Any]) -> None:
    """Store the position in the text. A killed peer replays the rounds of a state in files, and should not read their
    text again."""
    versions = {state.fragment: state.version for state in states}
    store.position.write_soon(json.dumps({"versions": versions, "stream": position}))


def position_after(store: RunStore, saved: Mapping[int, int], reached: Mapping[int, int]) -> dict[str, Any] | None:
    """What `save_position` has written after the `saved` versions of the fragments, if the peer has `reached` it."""
    with contextlib.suppress(*UNREADABLE):
        stored = store.position.read_dict() or {}
        versions = {int(index): version for index, version in stored["versions"].items()}
        is_newer = any(version > saved[index] for index, version in versions.items())
        if is_newer and all(version <= reached[index] for index, version in versions.items()):
            return dict(stored["stream"])
    return None


def _new_bytes(store: RunStore, states: Sequence[GlobalState]) -> int:
    return sum(state.num_bytes for state in states if not RunObjects(store).path(state.digest).exists())


def _require_room(store: RunStore, states: Sequence[GlobalState]) -> None:
    """Check that the states fit the disk. Raises DiskFull before anything is written, because rounds would fail while
    the disk is full."""
    needed = _new_bytes(store, states)
    if not garbage.has_room(store, needed):
        raise DiskFull(f"the disk of {store.folder} has no room for {format_bytes(needed)}", do="free some disk space")
    garbage.make_room(store, needed)
