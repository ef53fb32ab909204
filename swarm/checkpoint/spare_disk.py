"""Spare copies on this peer's disk: the newest known state of fragments that other peers hold.

Together they take no more disk than the user allows (`--spare-disk`), except that while a copy is replaced,
the old and the new file are both there for a moment. A damaged copy is deleted with a warning, since other peers have
copies, too.
"""

from collections.abc import Mapping

from swarm.averaging.state.global_state import GlobalState, Manifest
from swarm.checkpoint.state_io import read_state, write_state
from swarm.errors import DiskFull, HomeError, one_line
from swarm.events import UNHEARD, Bus
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.network.wire.records import Tip
from swarm.store import garbage
from swarm.store.references import spare_path, spare_state, write_spare
from swarm.store.state_file import StoredState, file_bytes
from swarm.units import format_bytes


class SpareDisk:
    """The spare copies on this peer's disk.

    The constructor finds the copies of an earlier start, and deletes the oldest where they take more than `room_bytes`.
    `numels`: for all fragments of the run, the length of the flat vector."""

    def __init__(
        self,
        store: RunStore,
        *,
        room_bytes: int,
        numels: Mapping[int, int],
        num_buffers: int,
        bus: Bus = UNHEARD,
    ) -> None:
        self.room_bytes = self._limit_bytes = room_bytes
        self._store = store
        self._numels = numels
        self._num_buffers = num_buffers
        self._bus = bus
        self._tips: dict[int, Tip] = {}
        for fragment in (int(path.name) for path in numbered_folders(store.spares)):
            try:
                if fragment not in numels:
                    raise ValueError("this run has no such fragment")
                self._tips[fragment] = spare_state(store, fragment).tip
            except UNREADABLE as error:
                self._drop_damaged(fragment, error)
        while self.used_bytes() > room_bytes:
            self.drop(min(self._tips, key=lambda index: self._tips[index].tokens))

    def tips(self) -> dict[int, Tip]:
        """Fragment -> which state its copy says it is. The copy itself is checked when it is read."""
        return dict(self._tips)

    def size_bytes(self, fragment: int) -> int:
        """The most that a copy of this fragment takes, whether there is one or not."""
        return file_bytes(self._numels[fragment], self._num_buffers)

    def used_bytes(self) -> int:
        return sum(map(self.size_bytes, self._tips))

    def has_room_for(self, fragment: int) -> bool:
        others = sum(self.size_bytes(index) for index in self._tips if index != fragment)
        return others + self.size_bytes(fragment) <= self._limit_bytes

    def stop_offering_space(self) -> None:
        """Tell other peers that there is no room, because this peer lacks the memory to keep copies up to date. The
        copies that it has stay until others have them, and a state that would be lost with this peer is still
        written."""
        self.room_bytes = 0

    def read(self, fragment: int) -> GlobalState | None:
        """The copy, checked against its digest. None: there is none, or it was damaged and is deleted now."""
        while (tip := self._tips.get(fragment)) is not None:
            try:
                stored = spare_state(self._store, fragment)
                return read_state(stored, numel=self._numels[fragment], num_buffers=self._num_buffers)
            except UNREADABLE as error:
                if self._tips.get(fragment) is tip:  # otherwise it was replaced meanwhile
                    self._drop_damaged(fragment, error)
        return None

    def write(self, state: GlobalState) -> None:
        """Write this copy in place of an older one. Raises HomeError, and then the older one is still there."""
        if not self.has_room_for(state.fragment):
            limit = format_bytes(self._limit_bytes)
            raise DiskFull(f"spare copies may take only {limit}", do="raise --spare-disk, or free some disk space")
        try:
            objects = garbage.open_objects(self._store)
            with objects.writing([state.digest]):
                write_state(objects.path(state.digest), state)
                write_spare(self._store, state)
                self._tips[state.fragment] = Manifest.of(state).tip
        except OSError as error:
            raise HomeError(f"cannot write to {self._store.folder}", why=str(error)) from None

    def keep(self, state: StoredState) -> None:
        """List a state of a checkpoint as the copy of its fragment, if there is room. The checkpoint still has it if
        that fails, so a failure is only a warning."""
        if self._tips.get(state.fragment) == state.tip or not self.has_room_for(state.fragment):
            return
        try:
            with garbage.open_objects(self._store).holding([state]):
                write_spare(self._store, state)
                self._tips[state.fragment] = state.tip
        except (HomeError, OSError) as error:
            self._bus.warn(f"fragment {state.fragment} of a checkpoint is not kept as a spare copy: {one_line(error)}")

    def drop(self, fragment: int) -> None:
        self._tips.pop(fragment, None)
        garbage.drop(self._store, [spare_path(self._store, fragment)])

    def _drop_damaged(self, fragment: int, error: Exception) -> None:
        self._bus.warn(f"the spare copy of fragment {fragment} is damaged and was dropped: {one_line(error)}")
        self.drop(fragment)
