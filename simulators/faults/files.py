"""Stand-ins for a peer's files, on a disk of limited size. Each byte stands for `scale` real ones."""

import errno
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from swarm.averaging.state.global_state import GlobalState, Manifest, stored_state
from swarm.averaging.state.saved_states import SavedStates
from swarm.host.spool import MemorySpool, Spool
from swarm.network.wire.records import Tip
from swarm.store.garbage import MOST_COPIES_BYTES
from swarm.store.objects import Objects, state_name
from swarm.store.pull import InFile


class LimitedSpool(MemorySpool):
    def __init__(self, scale: int = 1, *, free: float = math.inf, reserved: int = 0) -> None:
        super().__init__()
        self.free = free
        self.written = Counter[str]()
        """Real bytes, by the kind of file"""
        self._scale = scale
        self._reserved = reserved

    def has_room(self, num_bytes: int) -> bool:
        return self.free >= self._scale * num_bytes + self._reserved

    def write(self, name: str, data: bytes | memoryview, offset: int = 0) -> None:
        growth = self._scale * max(0, offset + len(data) - len(self._files.get(name, b"")))
        if growth > self.free:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.free -= growth
        self.written[name.split("-")[0]] += self._scale * len(data)
        super().write(name, data, offset)

    def remove(self, *names: str) -> None:
        self.free += self._scale * sum(len(self._files.get(name, b"")) for name in set(names))
        super().remove(*names)


class SimulatedStates(SavedStates):
    def __init__(
        self, spool: Spool, files: dict[str, GlobalState], checkpoints: Callable[[], Iterable[GlobalState]]
    ) -> None:
        """`files` outlives the process, and has the states whose space the `spool` counts."""
        super().__init__(Objects(spool))
        self._spool = spool
        self._files = files
        self._checkpoints = checkpoints

    def tips(self, fragment: int) -> list[Tip]:
        return [Manifest.of(state).tip for state in self._states() if state.fragment == fragment]

    def open(self, like: GlobalState, digest: str) -> GlobalState | None:
        for state in self._states():
            if (state.fragment, state.digest) == (like.fragment, digest):
                values = [vector[:] for vector in state.vectors]
                return state.with_vectors(stored_state(state.fragment, values).vectors)
        return None

    def save(self, state: GlobalState) -> GlobalState:
        name = state_name(state.digest)
        is_linked = any(one.digest == state.digest for one in self._states())
        if not is_linked and not self._spool.has_room(state.num_bytes):
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        self._spool.write(name, bytes(0 if is_linked else state.num_bytes))
        self.complete(InFile(self._spool, name), state)
        return self._files[name]

    def complete(self, file: InFile, state: GlobalState) -> None:
        self._files[file.name] = state.window(0, state.weights.numel())

    def _states(self) -> list[GlobalState]:
        for name in self._files.keys() - self._spool.sizes(""):
            del self._files[name]
        return [*self._files.values(), *self._checkpoints()]


class SimulatedSpares:
    """As checkpoint/spare_disk.py with its default size."""

    def __init__(self, starts: Sequence[GlobalState], scale: int) -> None:
        self.room_bytes = MOST_COPIES_BYTES // scale
        self._starts = starts
        self._copies: dict[int, tuple[Tip, GlobalState]] = {}

    def tips(self) -> dict[int, Tip]:
        return {fragment: tip for fragment, (tip, _) in self._copies.items()}

    def size_bytes(self, fragment: int) -> int:
        return self._starts[fragment].num_bytes

    def has_room_for(self, fragment: int) -> bool:
        return sum(map(self.size_bytes, {*self._copies, fragment})) <= self.room_bytes

    def read(self, fragment: int) -> GlobalState | None:
        return self._copies[fragment][1] if fragment in self._copies else None

    def write(self, state: GlobalState) -> None:
        self._copies[state.fragment] = Manifest.of(state).tip, state.window(0, state.weights.numel())

    def drop(self, fragment: int) -> None:
        del self._copies[fragment]


class SimulatedStart:
    """An `InitialModel` whose blocks are at "h", and whose hub has these states."""

    def __init__(self, states: Sequence[GlobalState] = ()) -> None:
        self._states = states

    def blocks_at(self) -> str:
        return "h"

    def open_state(self, fragment: int) -> GlobalState | None:
        return self._states[fragment] if self._states else None
