"""Decides where a peer's global states are: in memory, or in files (state_source.py).

Everything that opens a state or makes the next version asks the `StateStore`, and gets a `GlobalState` that is read by
range in either case. The store also has the buffers of rounds, since their limits follow from the same choice.
"""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from swarm.averaging.state import vectors
from swarm.averaging.state.drift import ShiftBuffers
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.saved_states import SavedStates
from swarm.averaging.state.state_source import StateSource, Step, WindowCache, checksum
from swarm.averaging.state.vectors import Vector
from swarm.host.hardware.retention import FILE_RETENTION, FULL_RETENTION, ROUND_BUFFER_BYTES, Retention
from swarm.host.hardware.write_budget import ALL_WRITES, LONE_VALUES_PER_S, WriteBudget
from swarm.host.spool import MemorySpool, Scratch, Spool

LARGEST_LOADED_VALUES = 2**25
"""Outside of training, a larger model is read by range"""
FREE_STATES = 1.5
"""With a state in files, older checkpoints give way to this much room for results and the next checkpoint"""
KEPT_CHECKSUMS = 4
"""For the newest state, the one before it, and competing commits"""


class StateStore:
    def __init__(
        self, retention: Retention = FULL_RETENTION, spool: Spool | None = None, saved: SavedStates | None = None
    ) -> None:
        self._retention = retention
        self._spool = spool or MemorySpool()
        self._saved = saved or SavedStates()
        self._cache = WindowCache()
        self.reads_by_range = retention.in_files
        """Whether a state keeps reading its checkpoint and the results since, instead of loading them"""
        self.shifts = ShiftBuffers()
        self.transient = Scratch(self._spool, memory_bytes=ROUND_BUFFER_BYTES if retention.in_files else math.inf)
        """The space for the encoded parts of a round in progress"""
        self.lasting = Scratch(self._spool, memory_bytes=0 if retention.in_files else math.inf)
        """The space for what is kept until later rounds"""
        self.shortest_lone_round_s = 0.0
        """A lone peer opens no round by the clock sooner than this, since it would only wear the disk"""

    @classmethod
    def for_reading(cls, numels: Mapping[int, int]) -> StateStore:
        """A store for states of these lengths that are not trained, as in an export."""
        return cls(FILE_RETENTION if sum(numels.values()) > LARGEST_LOADED_VALUES else FULL_RETENTION)

    def resize(self, held: Sequence[GlobalState]) -> None:
        """Adapt the buffers to the held fragments. The memory plan allows buffers in proportion to the held
        fragments."""
        keep = self._retention
        if not keep.in_files or not held:
            return
        numels = [state.weights.numel() for state in held]
        self.lasting.memory_bytes = keep.kept_bytes_per_value * sum(numels)
        self.shifts.max_bytes = keep.shift_bytes(sum(numels), max(numels), len(numels))
        self.shortest_lone_round_s = sum(numels) / LONE_VALUES_PER_S
        self._cache.max_bytes = int(keep.cached_share * sum(state.num_bytes for state in held))

    async def open(self, like: GlobalState, digest: str) -> GlobalState | None:
        """The saved state of the same fragment with this digest, if there is an intact one."""

        def read() -> GlobalState | None:
            state = self._saved.open(like, digest)
            try:
                return None if state is None else self._take(state)
            except OSError:
                return None

        return await self._spool.run(read)

    async def take(self, state: GlobalState) -> GlobalState:
        """A verified state from a file, in the form in which this peer holds its states. Raises OSError."""
        return await self._spool.run(lambda: self._take(state))

    def next_vectors(self, state: GlobalState, step: Step) -> Sequence[Vector]:
        """The vectors that an outer step makes of a state. In files, each read takes the step again."""
        if not self.reads_by_range:
            return _compute(state, step)
        source = (state.source or StateSource.of(state.vectors)).after(step, self._cache)
        return source.vectors(state.weights.numel(), len(state.vectors))

    @property
    def download_spool(self) -> Spool | None:
        """Where a download has to be written. None if it may be in memory."""
        return self._spool if self.reads_by_range else None

    def checkpoint_budget(self, now: float) -> WriteBudget:
        return WriteBudget.for_checkpoints(now, in_files=self.reads_by_range)

    def reserved_disk_bytes(self, held: Sequence[GlobalState]) -> float:
        """The disk space that has to stay free for rounds to go on."""
        return FREE_STATES * sum(state.num_bytes for state in held) if self.reads_by_range else 0

    def _take(self, state: GlobalState) -> GlobalState:
        if self.reads_by_range or state.source is None:
            return state
        loaded = state.with_vectors(_compute(state, lambda window, start, end: window))
        vars(loaded)["chunk_hashes"] = state.chunk_hashes
        return loaded


def is_worth_saving(snapshot: GlobalState) -> bool:
    """Whether to write a snapshot to disk. A state in files takes no memory, so saving it only protects against a
    restart."""
    return snapshot.source is None or ALL_WRITES.allows(snapshot.num_bytes)


class DamageCheck:
    """Notices when the values of a state change, as they do by a flipped bit.

    A digest is computed once, and the next outer step would turn the damage into a state with a valid digest of its
    own. A state in files is checked while it is read."""

    def __init__(self) -> None:
        self._checksums: dict[str, list[int]] = {}

    def record(self, state: GlobalState) -> None:
        """Remember the checksums of a state. Call it when the digest of `state` has just been computed."""
        self._checksums.pop(state.digest, None)
        self._checksums[state.digest] = [] if state.source else _checksums(state)
        if len(self._checksums) > KEPT_CHECKSUMS:
            del self._checksums[next(iter(self._checksums))]

    def symptom(self, state: GlobalState) -> str:
        """What has happened to the weights, or "" if they are intact."""
        if state.source is not None:
            return "have changed on disk" if state.source.has_changed else ""
        recorded = self._checksums.get(state.digest)
        return "have changed in memory" if recorded and recorded != _checksums(state) else ""


def _checksums(state: GlobalState) -> list[int]:
    return [checksum(vector[:]) for vector in state.vectors]


def _compute(state: GlobalState, step: Step) -> list[Tensor]:
    numel = state.weights.numel()
    tensors: list[Tensor] = []
    for start, end in vectors.windows(numel):
        stepped = step(tuple(vector[start:end] for vector in state.vectors), start, end)
        tensors = tensors or [torch.empty(numel) for _ in stepped]
        for tensor, values in zip(tensors, stepped, strict=True):
            tensor[start:end] = values
    return tensors
