"""The memory and the counters of the stand-in device.

with meter.measure() as used:
    step()
assert used.waits.total() <= 1, used.waits
"""

import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

import torch

ALLOCATION_BYTES = 512
"""CUDA's allocator rounds up to this"""
TRAINING_THREAD = "training"
_PACKAGE, _HERE = f"{Path(__file__).parents[2]}/", str(Path(__file__).parent)


@dataclass(eq=False)
class Usage:
    launches: Counter[str] = field(default_factory=Counter)
    """The kernel launches, by operator"""
    traffic: Counter[str] = field(default_factory=Counter)
    """The bytes that kernels read and write, by operator"""
    waits: Counter[str] = field(default_factory=Counter)
    """The number of times that the host waited for the device, by file and line"""
    wrong_threads: Counter[str] = field(default_factory=Counter)
    """The launches that Metal would not survive, by thread, file and line"""
    peak_bytes: int = 0


class Meter:
    def __init__(self) -> None:
        self.kind = "cuda"
        self.capability = 8
        self.total_bytes = self.allocated_bytes = 0
        self.fraction = 1.0
        """The share of `total_bytes` that this process may allocate"""
        self.overall = Usage()
        self._open = [self.overall]
        self._allocating = threading.RLock()
        self._launching = threading.RLock()

    @contextmanager
    def measure(self) -> Iterator[Usage]:
        """What all threads use within the block. The peak includes what was allocated before it."""
        usage = Usage(peak_bytes=self.allocated_bytes)
        self._open = [*self._open, usage]
        try:
            yield usage
        finally:
            self._open = [one for one in self._open if one is not usage]

    @contextmanager
    def limited(self, free_bytes: int) -> Iterator[None]:
        """Leave the device only this much memory beyond what is allocated now, within the block."""
        before = self.total_bytes, self.fraction
        self.total_bytes = self.allocated_bytes + free_bytes
        self.fraction = 1.0
        try:
            yield
        finally:
            self.total_bytes, self.fraction = before

    def allocate(self, num_bytes: int) -> int:
        """Count an allocation. Returns the bytes to `free` later. Raises what the real device raises when it is
        full."""
        size = -(-num_bytes // ALLOCATION_BYTES) * ALLOCATION_BYTES
        with self._allocating:
            if self.allocated_bytes + size > self.total_bytes * self.fraction:
                if self.kind == "mps":
                    raise RuntimeError(f"MPS backend out of memory. Tried to allocate {size} bytes on private pool.")
                raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes.")
            self.allocated_bytes += size
            for usage in self._open:
                usage.peak_bytes = max(usage.peak_bytes, self.allocated_bytes)
        return size

    def free(self, size: int) -> None:
        with self._allocating:
            self.allocated_bytes -= size

    def count_launch(self, name: str, num_bytes: int) -> None:
        for usage in self._open:
            usage.launches[name] += 1
            usage.traffic[name] += num_bytes

    def count_wait(self) -> None:
        place = _caller()
        for usage in self._open:
            usage.waits[place] += 1

    @contextmanager
    def launching(self) -> Iterator[None]:
        """Check the thread that launches a kernel within the block. On `mps` it raises if two threads launch at once,
        and, so that tests do not depend on timing, whenever another thread launches while a training thread is
        alive."""
        if self.kind != "mps":
            yield
            return
        thread = threading.current_thread().name
        is_training = thread == TRAINING_THREAD or torch._C._current_graph_task_id() != -1
        is_beside = not is_training and any(one.name == TRAINING_THREAD for one in threading.enumerate())
        if is_beside or not self._launching.acquire(blocking=False):
            place = f"{thread} at {_caller()}"
            for usage in self._open:
                usage.wrong_threads[place] += 1
            raise RuntimeError(f"Metal does not survive launches from a second thread: {place}")
        try:
            yield
        finally:
            self._launching.release()


def _caller() -> str:
    """File and line of the innermost call in swarm."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        file = frame.f_code.co_filename
        if file.startswith(_PACKAGE) and not file.startswith(_HERE):
            return f"{file.removeprefix(_PACKAGE)}:{frame.f_lineno}"
        frame = frame.f_back
    return "elsewhere"


meter = Meter()
