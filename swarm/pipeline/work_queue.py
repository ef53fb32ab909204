"""The queue of computations for the training thread, the most urgent first. The network's event loop fills it.

Verdicts come first, then gradients that come back, then new microbatches: what is nearly done frees memory, here and at
all peers that wait for it. Among the new ones, those of the origin that has had the least time go first, so that an
origin with many cannot keep out the others. Of one origin, those whose previous peer has died go first. At the end of
another peer's queue they would delay their whole path a second time.

Inference (a loss or logits, without training) comes last, but it is never starved. While there is other work, inference
gets a tenth of the time that this takes. So requests cannot halt training, and a peer that is always busy
still answers them. In the same way a thread that also has work of its own gives at most half of its time to all others.
"""

import asyncio
import concurrent.futures
import itertools
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from swarm.host import operations

VERDICT, BACKWARD, REPAIR, FORWARD, OWN, INFERENCE = range(6)
"""The priorities. This peer's own new microbatches come after those of others, because other peers wait for theirs"""
INFERENCE_SHARE = 0.1
"""The time for inference, as a share of the time of other work"""
OTHERS_SHARE = 1.0
"""The time for the microbatches of other peers, as a share of the time of a thread's own work"""
SAVINGS_S = 1.0
"""At most this much unused time is kept for later requests"""


@dataclass(frozen=True)
class TimedResult[T]:
    value: T
    waited_s: float
    """The time spent waiting for the processor"""
    service_s: float
    """The time spent computing"""


class TrainingThreadExecutor(Protocol):
    """Runs a function where the stage's weights may be touched."""

    @property
    def num_waiting(self) -> int:
        """The number of functions that wait, without those for inference"""

    def __call__[T](self, function: Callable[[], T], *, urgency: int, origin: str = "") -> Awaitable[TimedResult[T]]:
        """`origin`: of the microbatch that the function belongs to."""
        ...


@dataclass(eq=False)
class _Item:
    urgency: int
    number: int
    origin: str
    queued_at: float
    function: Callable[[], Any]
    future: concurrent.futures.Future[Any]


class _Allowance:
    """The time that one kind of work may take from another one."""

    def __init__(self, share: float) -> None:
        """`share`: of the time of the other work."""
        self._share = share
        self.left_s = SAVINGS_S

    def earn(self, seconds: float) -> None:
        """The other work has taken this time."""
        self.left_s = min(self.left_s, SAVINGS_S) + self._share * seconds

    def spend(self, seconds: float) -> None:
        self.left_s -= seconds


class _UsedTime:
    """The time that each origin has used. One that returns after a pause gets no credit for unused time."""

    def __init__(self) -> None:
        self._taken_s: dict[str, float] = {}
        self._least_s = 0.0
        """The time used by the origin that was served last, which was the least among those waiting"""

    def taken_s(self, origin: str) -> float:
        return max(self._taken_s.get(origin, 0.0), self._least_s)

    def begin(self, origin: str) -> None:
        self._least_s = self.taken_s(origin)
        self._taken_s = {other: taken_s for other, taken_s in self._taken_s.items() if taken_s > self._least_s}

    def add(self, origin: str, seconds: float) -> None:
        self._taken_s[origin] = self.taken_s(origin) + seconds


class WorkQueue:
    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waiting: list[_Item] = []
        self._inference: deque[_Item] = deque()
        self._for_inference = _Allowance(INFERENCE_SHARE)
        self._for_others = _Allowance(OTHERS_SHARE)
        self._used_time = _UsedTime()
        self._away_since: float | None = None
        """When `run_pending` last ended: since then the thread has done work of its own"""
        self._numbers = itertools.count()
        self._changed = threading.Condition()
        self._closed = False
        self.running_urgency: int | None = None
        """The urgency of the function that is running now"""

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    def __call__[T](self, function: Callable[[], T], *, urgency: int, origin: str = "") -> Awaitable[TimedResult[T]]:
        """Called on the event loop. If the caller stops waiting, a function that has not begun is dropped."""
        future: concurrent.futures.Future[TimedResult[T]] = concurrent.futures.Future()
        with self._changed:
            if self._closed:
                future.cancel()
            else:
                item = _Item(urgency, next(self._numbers), origin, self._clock(), function, future)
                (self._inference if urgency == INFERENCE else self._waiting).append(item)
                self._changed.notify()
        return asyncio.wrap_future(future)

    def run_next(self, *, wait_s: float = 0.0) -> bool:
        """Run the most urgent function on the training thread, and wait up to `wait_s` for one. False: there was none.
        What it raises goes to the caller that awaits it."""
        with self._changed:
            if not (self._waiting or self._inference) and wait_s:
                self._changed.wait(wait_s)
            busy = bool(self._waiting)
            item = self._take(busy=busy)
        if item is None:
            return False
        self._run(item, busy=busy)
        return True

    def run_pending(self, between: Callable[[], None] = lambda: None, *, is_idle: bool = False) -> None:
        """Run the functions that wait now, as far as they have time. It is for a thread that also has work of its own,
        between two steps of that. `between` is called after each function. `is_idle`: the thread's own work is blocked,
        so there is time for all of them."""
        if self._away_since is not None:
            away_s = self._clock() - self._away_since
            self._for_inference.earn(away_s)
            self._for_others.earn(away_s)
        for _ in range(len(self._waiting) + len(self._inference)):
            with self._changed:
                item = self._take(busy=True, only_verdicts=not is_idle and self._for_others.left_s <= 0)
            if item is None:
                break
            began = self._clock()
            self._run(item, busy=True)
            if not is_idle:
                self._for_others.spend(self._clock() - began)
            between()
        self._away_since = self._clock()

    def close(self) -> None:
        """Compute nothing more. Callers that wait get a CancelledError."""
        with self._changed:
            self._closed = True
            left, self._waiting, self._inference = [*self._waiting, *self._inference], [], deque()
        for item in left:
            item.future.cancel()

    def _take(self, *, busy: bool, only_verdicts: bool = False) -> _Item | None:
        """The next function. `busy`: there is other work than inference, in this queue or on the thread.
        `only_verdicts`: besides inference; they take little time and free memory."""
        if self._inference and (not busy or self._for_inference.left_s > 0):
            return self._inference.popleft()
        item = min(self._waiting, key=self._rank, default=None)
        if item is None or (only_verdicts and item.urgency != VERDICT):
            return None
        self._waiting.remove(item)
        if item.urgency > BACKWARD:
            self._used_time.begin(item.origin)
        return item

    def _rank(self, item: _Item) -> tuple[float, ...]:
        """The lowest one is next."""
        if item.urgency <= BACKWARD:
            return item.urgency, item.number
        return BACKWARD + 1, self._used_time.taken_s(item.origin), item.urgency, item.number

    def _run(self, item: _Item, *, busy: bool) -> None:
        if not item.future.set_running_or_notify_cancel():
            return
        began = self._clock()
        self.running_urgency = item.urgency
        try:
            with operations.computing(operations.PASS):
                value = item.function()
        except BaseException as error:
            item.future.set_exception(error)
        else:
            item.future.set_result(TimedResult(value, began - item.queued_at, self._clock() - began))
        self.running_urgency = None
        took_s = self._clock() - began
        if item.urgency != INFERENCE:
            self._for_inference.earn(took_s)
            if item.urgency != VERDICT:
                self._used_time.add(item.origin, took_s)
        elif busy:
            self._for_inference.spend(took_s)
