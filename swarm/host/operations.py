"""Counts the progress of long operations, such as a step, a checkpoint or a transfer.

The code that begins an operation calls `track`, and the code that does the work calls `advance`, however deep in the
stack it is. Both cost microseconds, and the counts have two readers. `reporting` shows the user each operation that
takes long. A `StallTimer` lets a wait last for as long as a count changes, so that no deadline depends on the size of
the model or the speed of a disk.
"""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from swarm.events import Operations
from swarm.units import format_bytes, format_seconds, format_time_left

READ = "bytes read"
WRITTEN = "bytes written"
TRANSFERRED = "bytes transferred"
SCORING = "scoring"
"""The topic of validations and scorecards"""
CHECKPOINT = "checkpoint"
"""The topic of writing a checkpoint, and of preparing one for a delivery"""
PASS = "pass"
"""The topic of a training step, and of a microbatch's pass through a stage"""
INTERLUDE = "interlude"
"""The topic of other work that holds up the passes and may take far longer, such as compiling or validating"""
STALL_S = 600.0
"""Allows for one pass of a large model on a CPU, or for syncing a large file to a slow disk"""
QUIET_S = 8.0
"""Shorter operations are not reported"""
REPORT_S = 2.0
LINE_S = 10.0
"""The interval between two reports that each take a line"""

_ALL = ""
_counts = Counter[str]()
_running: list[Operation] = []
_current: ContextVar[Operation | None] = ContextVar("operation", default=None)


@dataclass(eq=False)
class Operation:
    what: str
    """For the user, such as `saving a checkpoint`. An operation without it only counts"""
    total: int = 0
    """0 if it is unknown"""
    unit: str = ""
    topic: str = _ALL
    parent: Operation | None = None
    done: int = 0
    skipped: int = 0
    """The part of `done` that took no time, since an earlier attempt has left it"""
    began_at: float = field(default_factory=lambda: time.monotonic())
    is_running: bool = True

    def describe(self) -> dict[str, Any]:
        """An entry of the event `Operations`."""
        seconds = time.monotonic() - self.began_at
        done = min(self.done, self.total or self.done)
        seconds_left = None
        if self.skipped < done < self.total:
            seconds_left = round(seconds * (self.total - done) / (done - self.skipped))
        figures = [self._amount(done)] if done or self.total else []
        figures.append(f"for {format_seconds(seconds)}")
        if seconds_left:
            figures.append(f"about {format_time_left(seconds_left)} left")
        return {
            "what": self.what,
            "done": done,
            "total": self.total,
            "unit": self.unit,
            "seconds": round(seconds),
            "seconds_left": seconds_left,
            "text": f"{self.what}: {', '.join(figures)}",
        }

    def _amount(self, done: int) -> str:
        amounts = [done, self.total] if self.total else [done]
        if self.unit.startswith("bytes"):
            return " of ".join(map(format_bytes, amounts))
        return " of ".join(f"{amount:,}" for amount in amounts) + f" {self.unit}".rstrip()


@contextlib.contextmanager
def track(what: str = "", total: int = 0, unit: str = "", *, topic: str = _ALL) -> Iterator[Operation]:
    """Count the calls of `advance` within this block, also those of its tasks and of `asyncio.to_thread`."""
    parent = _current.get()
    operation = Operation(what, total, unit, topic, parent)
    _current.set(operation)
    _running.append(operation)
    try:
        yield operation
    finally:
        operation.is_running = False
        _running.remove(operation)
        _current.set(parent)


@contextlib.contextmanager
def computing(topic: str) -> Iterator[None]:
    """Track work that holds up the training. Its end counts as progress."""
    with track(topic=topic):
        try:
            yield
        finally:
            advance()


def each[T](what: str, items: Collection[T], unit: str) -> Iterator[T]:
    """Track a `for` loop over the items."""
    with track(what, len(items), unit):
        for item in items:
            yield item
            advance(1, unit)


def advance(amount: int = 1, unit: str = "") -> None:
    """Record progress in the enclosing operations. Those that have this `unit` add the `amount`."""
    operation = _current.get()
    while operation is not None and operation.is_running:  # a task can outlive the operation that has started it
        _counts[_ALL] += 1
        _counts[operation.topic] += 1
        if unit and unit == operation.unit:
            operation.done += amount
        operation = operation.parent


def skip(amount: int, unit: str) -> None:
    """Record what an earlier process has done, which says nothing about the time left."""
    operation = _current.get()
    if operation is not None and operation.unit == unit:
        operation.skipped += amount
        operation.done += amount


def count(topic: str = _ALL) -> int:
    """A number that changes whenever an operation of this process advances; with a `topic`, one of that topic."""
    return _counts[topic]


def is_running(topic: str) -> bool:
    return any(operation.topic == topic for operation in list(_running))


def running_names() -> list[str]:
    return [operation.what for operation in list(_running) if operation.what]


class StallTimer:
    """Ends a wait for work that stands still."""

    def __init__(self, limit_s: float = STALL_S) -> None:
        self.limit_s = limit_s
        self._count: int | None = None
        self._changed_at = time.monotonic()

    def has_stalled(self, latest_count: int | None) -> bool:
        """Whether the count has been the same for `limit_s`. None stands for a count that is unknown."""
        now = time.monotonic()
        if latest_count is not None and latest_count != self._count:
            self._count = latest_count
            self._changed_at = now
        return now - self._changed_at >= self.limit_s


@contextlib.contextmanager
def reporting(emit: Callable[[Operations], object]) -> Iterator[None]:
    """Report the long operations from a thread, so that the time moves on the screen even while a count does not."""
    is_over = threading.Event()

    def report() -> None:
        running: list[dict[str, Any]] = []
        while not is_over.wait(REPORT_S):
            before = running
            now = time.monotonic()
            running = [one.describe() for one in list(_running) if one.what and now - one.began_at >= QUIET_S]
            if running or before:
                emit(Operations(running))
        if running:
            emit(Operations([]))

    thread = threading.Thread(target=report, name="progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(REPORT_S)  # the reader of a pipe may have stopped


class OperationLines:
    """Turns the reports into a line every few seconds, for output that cannot be redrawn."""

    def __init__(self, write: Callable[[str], object]) -> None:
        self._write = write
        self._next_at = 0.0

    def __call__(self, event: Operations) -> None:
        if event.running and time.monotonic() >= self._next_at:
            self._next_at = time.monotonic() + LINE_S - REPORT_S / 2
            self._write("; ".join(texts_of(event.running)))


def texts_of(running: Sequence[dict[str, Any]]) -> list[str]:
    return [str(operation["text"]) for operation in running]
