"""The chunks of a state that have arrived: in memory, or in a file from which a download can be resumed."""

import functools
import re
import weakref
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Protocol

import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state import vectors
from swarm.averaging.state.global_state import GlobalState, chunk_length, chunk_offset, num_chunks, stored_state
from swarm.averaging.state.saved_states import PARTIAL_PREFIX
from swarm.config import RunConfig
from swarm.host.spool import Spool, scratch_name
from swarm.network.wire.records import Tip


@dataclass(frozen=True)
class StateShape:
    """Size of a fragment's state, which follows from the run config."""

    fragment: int
    numel: int
    num_buffers: int

    @classmethod
    def of(cls, state: GlobalState) -> StateShape:
        return cls(state.fragment, state.weights.numel(), len(state.buffers))

    @property
    def num_chunks(self) -> int:
        return num_chunks(self.numel, self.num_buffers)

    @property
    def num_bytes(self) -> int:
        return 4 * self.numel * (1 + self.num_buffers)

    def download_bytes(self, run: RunConfig) -> int:
        return self.numel * (4 + self.num_buffers * method_of(run).buffer_bytes)

    def allocate(self) -> GlobalState:
        weights, *buffers = (torch.empty(self.numel) for _ in range(1 + self.num_buffers))
        return GlobalState(self.fragment, 0, 0, weights, tuple(buffers))


class PartialState(Protocol):
    """All methods may raise OSError."""

    async def missing(self, is_right: Callable[[int, bytes], bool]) -> list[int]:
        """The chunks that a download must fetch. `is_right` checks one of an earlier download."""

    async def write(self, index: int, data: bytes) -> None: ...

    async def load(self) -> GlobalState:
        """A state of which only the tensors are set."""


class StateInMemory:
    def __init__(self, shape: StateShape) -> None:
        self._state = shape.allocate()
        self._missing = set(range(shape.num_chunks))

    async def missing(self, is_right: Callable[[int, bytes], bool]) -> list[int]:
        return sorted(self._missing)

    async def write(self, index: int, data: bytes) -> None:
        self._state.chunk(index)[:] = data
        self._missing.discard(index)

    async def load(self) -> GlobalState:
        return self._state


class StateInFile:
    def __init__(self, spool: Spool, shape: StateShape, name: str, *, start: int = 0) -> None:
        """The loaded state reads from this file. `start` bytes are left for a header."""
        self._start = start
        self._spool = spool
        self._shape = shape
        self.name = name

    async def missing(self, is_right: Callable[[int, bytes], bool]) -> list[int]:
        indices = range(self._shape.num_chunks)
        if not self._spool.sizes(self.name):
            return list(indices)
        return await self._spool.run(lambda: [index for index in indices if not is_right(index, self._read(index))])

    async def write(self, index: int, data: bytes) -> None:
        await self._spool.run(lambda: self._spool.write(self.name, data, self._offset(index)))

    async def load(self) -> GlobalState:
        return await self._spool.run(self._load)

    async def remove(self) -> None:
        await self._spool.run(lambda: self._spool.remove(self.name))

    async def move_to_memory(self, missing: Collection[int]) -> StateInMemory:
        """Take the chunks that have arrived, and delete the file."""
        state = StateInMemory(self._shape)
        for index in range(self._shape.num_chunks):
            if index not in missing:
                await state.write(index, await self._spool.run(functools.partial(self._read, index)))
        await self.remove()
        return state

    def _load(self) -> GlobalState:
        blob = self._spool.open(self.name)
        numel = self._shape.numel
        offsets = range(self._start, self._start + self._shape.num_bytes, 4 * numel)
        stored = [vectors.stored(blob, offset, numel) for offset in offsets]
        return stored_state(self._shape.fragment, stored)

    def _read(self, index: int) -> bytes:
        return self._spool.read(self.name, chunk_length(self._shape.numel, index), self._offset(index))

    def _offset(self, index: int) -> int:
        return self._start + chunk_offset(self._shape.numel, index)


class StateOnDisk(StateInFile):
    """A download that a later process can resume."""

    def __init__(self, spool: Spool, shape: StateShape, tip: Tip, *, start: int = 0) -> None:
        name = f"{PARTIAL_PREFIX}{shape.fragment}-{tip.version}-{tip.tokens}-{tip.digest}"
        super().__init__(spool, shape, name, start=start)
        self.tip = tip

    @classmethod
    def find(cls, spool: Spool, shape: StateShape, *, start: int = 0) -> StateOnDisk | None:
        """What an earlier download of the fragment has left."""
        for name in spool.sizes(f"{PARTIAL_PREFIX}{shape.fragment}-"):
            if found := re.fullmatch(r"\w+-\d+-(\d{1,12})-(\d{1,15})-([0-9a-f]{64})", name):
                tip = Tip(version=int(found[1]), tokens=int(found[2]), digest=found[3])
                return cls(spool, shape, tip, start=start)
        return None


def temporary_state(shape: StateShape, spool: Spool | None) -> PartialState:
    """For a download that is not resumed. With a `spool`, it is written there."""
    if spool is None:
        return StateInMemory(shape)
    name = scratch_name()
    partial = StateInFile(spool, shape, name)
    weakref.finalize(partial, spool.remove, name)
    return partial
