"""The vectors of a state in files: those of an earlier state, and the outer steps that have followed it.

Writing a large state after each round would wear out a disk. So only the encoded result of a round is written, and each
read repeats the outer steps for its range. They are elementwise, so this always gives the same bits (I1). The next
checkpoint stores the outcome, and its file replaces the steps (`rebase`).

A version notes a checksum of each window when it is first read, which is for its digest. Each later read of a file is
compared with that, also of the checkpoint that is written later. So damage on disk raises OSError, and gets no digest.
"""

import errno
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from swarm.averaging.state import vectors
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.host import operations

Window = tuple[Tensor, ...]
"""The same range of the weights and of each buffer"""
Step = Callable[[Window, int, int], Window]
"""Computes the range [start, end) of the next version from that of the previous one"""

FEWEST_CACHED_STEPS = 2
UNNAMED_FILE = "a file of the global weights"

_last_read = threading.local()
"""A thread usually reads the same range of several vectors, or of consecutive versions"""


_UNKNOWN = -1


@dataclass(eq=False)
class _Base:
    stored: Sequence[Vector]
    name: str
    """The name of the file, for the user"""
    has_changed: bool = False


class WindowCache:
    """Windows that took many steps to compute. A round reads its base two or three times (`Retention.replays`).
    Buffers are reused, since memory that one thread frees is of no use to the heap of another."""

    def __init__(self) -> None:
        self.max_bytes = 0
        self._buffers: dict[object, Tensor] = {}
        self._lock = threading.Lock()

    def get(self, key: object, length: int) -> Window | None:
        with self._lock:
            buffer = self._buffers.get(key)
            return None if buffer is None else tuple(row[:length].clone() for row in buffer)

    def put(self, key: object, window: Window) -> None:
        capacity = self.max_bytes // (4 * len(window) * vectors.WINDOW_VALUES)
        with self._lock, torch.inference_mode(False):  # or only validation could reuse its buffers
            if not capacity or key in self._buffers:
                return
            buffer = None
            while len(self._buffers) >= capacity:
                buffer = self._buffers.pop(next(iter(self._buffers)))
            if buffer is None:
                buffer = torch.empty(len(window), vectors.WINDOW_VALUES)
            for row, values in zip(buffer, window, strict=True):
                row[: len(values)] = values
            self._buffers[key] = buffer


class _Derived(NamedTuple):
    parent: StateSource
    step: Step


class StateSource:
    """Derives a state from a checkpoint and the results since. Any thread may call any method.

    `shape` has the numbers of windows and of vectors."""

    def __init__(self, origin: _Base | _Derived, shape: tuple[int, ...], cache: WindowCache | None = None) -> None:
        self._cache = cache
        self._origin = origin
        self._checksums = np.full(shape, _UNKNOWN, np.int64)
        self._key = object()  # stands for this source in `_last_read`, which must not keep its files alive

    @classmethod
    def of(cls, stored: Sequence[Vector], name: str = UNNAMED_FILE) -> StateSource:
        num_windows = -(-stored[0].numel() // vectors.WINDOW_VALUES)
        return cls(_Base(stored, name), (num_windows, len(stored)))

    def after(self, step: Step, cache: WindowCache | None) -> StateSource:
        return StateSource(_Derived(self, step), self._checksums.shape, cache)

    def rebase(self, stored: Sequence[Vector], name: str = UNNAMED_FILE) -> None:
        """Read from these vectors from now on, which must have the same values. Later versions do so too."""
        self._origin = _Base(stored, name)

    @property
    def num_steps(self) -> int:
        """The outer steps that each read repeats."""
        return self._root()[1]

    @property
    def has_changed(self) -> bool:
        """Whether a read has found one of the files damaged."""
        return self._root()[0].has_changed

    @property
    def file_name(self) -> str:
        """The name of the file of the earlier state that this source reads."""
        return self._root()[0].name

    def mark_repaired(self) -> None:
        self._root()[0].has_changed = False

    def vectors(self, numel: int, count: int) -> list[StateVector]:
        return [StateVector(numel, partial(self._read_one, numel, index), self) for index in range(count)]

    def _read_one(self, numel: int, index: int, start: int, end: int) -> Tensor:
        first = start - start % vectors.WINDOW_VALUES  # only whole windows are cached and checked
        try:
            return self._read(first, min(numel, first + vectors.WINDOW_VALUES))[index][start - first : end - first]
        except OSError as error:
            if error.errno in (errno.EIO, errno.ENOENT):
                self._root()[0].has_changed = True
            raise

    def _read(self, start: int, end: int) -> Window:
        window: Window
        key, window = getattr(_last_read, "entry", (None, ()))
        steps = []
        source = self
        while key != (source._key, start, end):
            origin = source._origin
            if isinstance(origin, _Base):
                window = source._read_stored(origin, start, end)
                break
            if self._cache and (cached := self._cache.get((source._key, start), end - start)):
                window = cached
                break
            steps.append(origin.step)
            source = origin.parent
        for step in reversed(steps):
            window = step(window, start, end)
        noted = self._checksums[start // vectors.WINDOW_VALUES]
        if noted[-1] == _UNKNOWN:
            noted[:] = [checksum(values) for values in window]
        if self._cache and len(steps) >= FEWEST_CACHED_STEPS:
            self._cache.put((self._key, start), window)
        _last_read.entry = (self._key, start, end), window
        operations.advance()
        return window

    def _read_stored(self, base: _Base, start: int, end: int) -> Window:
        window = tuple(vector[start:end] for vector in base.stored)
        found = [checksum(values) for values in window]
        noted = self._checksums[start // vectors.WINDOW_VALUES]
        if noted[-1] == _UNKNOWN:
            noted[:] = found
        elif noted.tolist() != found:
            raise OSError(errno.EIO, f"{base.name} is damaged")
        return window

    def _root(self) -> tuple[_Base, int]:
        origin = self._origin
        num_steps = 0
        while isinstance(origin, _Derived):
            origin = origin.parent._origin
            num_steps += 1
        return origin, num_steps


@dataclass(frozen=True, eq=False)
class StateVector(LazyVector):
    source: StateSource


def checksum(values: Tensor) -> int:
    """The sum of the values as integers. It is faster than a hash, and detects any change of a single value."""
    return int(values.numpy().view(np.uint32).sum(dtype=np.uint32))
