"""`SavedStates` in a run's folder. A state that is needed in two places is a hard link."""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.saved_states import PARTIAL_PREFIX, SNAPSHOT_PREFIX, SavedStates, StateFile
from swarm.averaging.state.state_store import StateStore
from swarm.errors import HomeError, StateError
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.host.spool import DiskSpool, Spool
from swarm.host.store.entries import UNREADABLE
from swarm.host.store.run_store import RunStore
from swarm.host.store.states import MAX_HEADER_BYTES, StoredState, state_name
from swarm.network.wire.records import Tip
from swarm.train.storage import state_file
from swarm.train.storage.checkpoint import all_checkpoints


class SavedFiles(SavedStates):
    header_bytes = MAX_HEADER_BYTES

    def __init__(self, store: RunStore, spool: Spool) -> None:
        self._store = store
        self._spool = spool

    def tips(self, fragment: int) -> list[Tip]:
        return [tip for _, tip in self._files(fragment)]

    def open(self, like: GlobalState, digest: str) -> GlobalState | None:
        shape = {"fragment": like.fragment, "numel": like.weights.numel(), "num_buffers": len(like.buffers)}
        for path, tip in self._files(like.fragment):
            if tip.digest == digest:
                with contextlib.suppress(StateError, OSError):  # another copy may be intact
                    return state_file.read_state(path, tip=tip, store=StateStore(FILE_RETENTION), **shape)
        return None

    def save(self, name: str, state: GlobalState) -> GlobalState:
        target = self._store.catch_up / name
        target.parent.mkdir(exist_ok=True)
        for path, tip in self._files(state.fragment):
            if tip.digest == state.digest:
                with contextlib.suppress(OSError):
                    os.link(path, target)
        if not target.exists():
            if not self._spool.has_room(state.num_bytes):
                raise OSError(errno.ENOSPC, "the disk is nearly full")
            try:
                state_file.write_state(target, state)
            except HomeError as error:
                raise OSError(errno.EIO, error.summary) from None
        saved = self.open(state, state.digest)
        if saved is None:
            raise OSError(errno.EIO, "the file is damaged")
        return saved

    def file_at(self, path: str) -> StateFile | None:
        try:
            stored = StoredState.read(Path(path))
        except UNREADABLE:
            return None
        return StateFile(DiskSpool(stored.path.parent), stored.path.name, stored.spans[0].start, stored.digest)

    def complete(self, name: str, state: GlobalState) -> None:
        path = self._store.catch_up / name
        if path.stat().st_nlink == 1:  # otherwise it is complete, and a checkpoint may name its hash
            state_file.complete_state(path, state)

    def _files(self, fragment: int) -> Iterator[tuple[Path, Tip]]:
        store = self._store
        names = self._spool.sizes(f"{SNAPSHOT_PREFIX}{fragment}-") | self._spool.sizes(f"{PARTIAL_PREFIX}{fragment}-")
        folders = [*all_checkpoints(store.checkpoints), *all_checkpoints(store.best), store.spares]
        for path in [*(store.catch_up / name for name in names), *(one / state_name(fragment) for one in folders)]:
            with contextlib.suppress(StateError, OSError):
                yield path, state_file.read_tip(path)[1]
