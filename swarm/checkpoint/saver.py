"""Writes a peer's checkpoints, and keeps the work that it has saved at a stop consistent with them (paused.py)."""

import asyncio
import threading
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from swarm.averaging.averager import Averager
from swarm.averaging.state.contribution import OpenContribution
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.autosave import Autosave, save_position
from swarm.checkpoint.resume_state import PausedState
from swarm.errors import HomeError, PeerRefused
from swarm.events import Warning
from swarm.home.run_store import RunStore
from swarm.train.optim.fragment_optimizer import FragmentOptimizer


class ReadText(Protocol):
    def position(self) -> dict[str, Any]:
        """Return where the peer is in this text."""


class Saver:
    """Writes a peer's checkpoints, and its drift and optimizer at a stop. Any thread may call any method. Each raises
    as `Autosave.write` does if its checkpoint was not written.

    A `sync` run has no `paused` state, and a training script has no `text`."""

    def __init__(
        self,
        store: RunStore,
        autosave: Autosave,
        paused: PausedState | None = None,
        text: ReadText | None = None,
    ) -> None:
        self.autosave = autosave
        self.paused = paused
        self.is_saved = False
        """Whether training has stopped, and the end of this process would lose nothing"""
        self._store = store
        self._text = text
        self._lock = threading.Lock()
        self._has_warned = False
        self._position_saved_for: list[str] = []

    def save_position(self, states: Sequence[GlobalState]) -> None:
        """Store the position in the text once after each round of a state in files."""
        digests = [state.digest for state in states]
        if digests != self._position_saved_for and any(state.num_replayed_steps for state in states):
            save_position(self._store, states, self._position())
        self._position_saved_for = digests

    def write_checkpoint(self, averager: Averager, *, is_regular: bool = False) -> None:
        with self._lock:
            self._write_checkpoint(averager, is_regular=is_regular)

    def write_last_checkpoint(self, averager: Averager) -> None:
        """Write the checkpoint of a peer that has stopped, and will not resume its drift."""
        with self._lock:
            has_pending_work = any(averager.pending())
            try:
                self._write_checkpoint(averager)
            finally:
                if self.paused is not None:  # only now, since the last round may have completed the run
                    averager.context.use_journal(None)
                    self.paused.delete()
                self.is_saved = self.autosave.has_saved(averager.states()) and not has_pending_work

    def write_everything(self, averager: Averager, optimizers: Mapping[int, FragmentOptimizer]) -> None:
        """Write a checkpoint, and the drift and the optimizers that belong to it. Rounds may go on, but nothing may
        write to the working weights meanwhile."""
        assert self.paused is not None
        with self._lock:
            averager.context.use_journal(self)
            snapshot = self.paused.take_snapshot(averager.ledgers())
            self._write(averager, snapshot.states)
            if self.autosave.has_saved(snapshot.states):
                try:
                    self.paused.save(snapshot, optimizers, self._position())
                    self.is_saved = True
                except HomeError as error:
                    self._warn(averager, error)

    def _position(self) -> dict[str, Any]:
        return {} if self._text is None else self._text.position()

    def _write_checkpoint(self, averager: Averager, *, is_regular: bool = False) -> None:
        if self.paused is None or not self.paused.is_stored:
            self._write(averager, is_regular=is_regular)
        else:
            self._write(averager, self.paused.take_snapshot(averager.ledgers()).states)

    def _write(self, averager: Averager, states: list[GlobalState] | None = None, *, is_regular: bool = False) -> None:
        fragments = averager.context.run.fragments
        self.autosave.write(
            self._store, averager, self._position, num_fragments=fragments, is_regular=is_regular, states=states
        )

    def _warn(self, averager: Averager, error: HomeError) -> None:
        if not (self.is_saved or self._has_warned):
            self._has_warned = True
            text = "the optimizer state and uncommitted training were not saved for the next start"
            averager.context.emit(Warning(f"{text}: {error.summary}"))

    async def note_contribution(self, fragment: int, contribution: OpenContribution) -> None:
        """Record that a part of the saved drift is about to be sent. Raises PeerRefused if the disk is unusable."""
        assert self.paused is not None
        try:
            await asyncio.to_thread(self.paused.note_contribution, fragment, contribution)
        except HomeError as error:  # after a kill, the saved work would be offered a second time
            raise PeerRefused("this peer cannot use its disk", why=error.summary) from None
