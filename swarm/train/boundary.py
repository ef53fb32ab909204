"""The boundary between two microbatches: the only moment at which anything but training writes to working weights.

Averaging runs on the network's thread. To change weights it leaves a function here, and the training thread runs it
before the next microbatch, so that a microbatch's backward uses the same weights as its forward. If the layers take
turns on the device, there is a boundary only between two steps. Without training, functions run at once. Rounds do not
wait for a boundary (averaging/state/drift.py), except on a device that only one thread may use.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from swarm.host import operations


class Boundary:
    def __init__(self) -> None:
        self._queue: deque[tuple[Callable[[], Any], concurrent.futures.Future[Any]]] = deque()
        self._changed = threading.Condition()
        self._running = threading.RLock()
        """This lock is held while a function runs. It is not the same lock as `_changed`, so that adding a function
        never waits"""
        self._training = False

    def __call__[T](self, function: Callable[[], T]) -> Awaitable[T]:
        """Run `function` at the next boundary. Call it from the event loop, and await the result."""
        return asyncio.wrap_future(self.submit(function))

    def submit[T](self, function: Callable[[], T]) -> concurrent.futures.Future[T]:
        """Run `function` at the next boundary. Any thread may call this. One that takes long should call `run_pending`
        now and then."""
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        with self._changed:
            self._queue.append((function, future))
            self._changed.notify_all()
        self._run_if_idle()
        return future

    def begin_training(self) -> None:
        """Record that a training thread will call `run_pending` often from now on."""
        with self._running, self._changed:
            self._training = True

    def end_training(self) -> None:
        """Record that training has ended: functions that wait run now, and later ones at once."""
        with self._running:
            self._run_queue()
            with self._changed:
                self._training = False
        self._pass_on_rest()

    @contextlib.contextmanager
    def postponed(self) -> Iterator[None]:
        """After training has ended, make other threads' functions wait as they would during a microbatch."""
        try:
            with self._running:
                yield
        finally:
            self._pass_on_rest()

    def run_pending(self, *, wait_s: float = 0.0) -> None:
        """Run the queued functions, on the training thread. If there are none, wait up to `wait_s` for one."""
        with self._changed:
            if not self._queue and wait_s:
                self._changed.wait(wait_s)
        with self._running:
            self._run_queue()

    def _run_if_idle(self) -> None:
        """Without training, run the queue on this thread, unless another thread is doing that."""
        if self._training or not self._running.acquire(blocking=False):
            return
        try:
            if not self._training:
                self._run_queue()
        finally:
            self._running.release()
        self._pass_on_rest()

    def _pass_on_rest(self) -> None:
        """Leave the functions that have arrived meanwhile to a new thread, so that the caller can return."""
        if self._queue and not self._training:
            threading.Thread(target=self._run_if_idle, name="boundary", daemon=False).start()

    def _run_queue(self) -> None:
        """Run only the functions that are queued now. Rounds can arrive faster than a slow peer writes them, which
        must keep it neither from training nor from leaving."""
        for _ in range(len(self._queue)):
            with self._changed:
                if not self._queue:
                    return
                function, future = self._queue.popleft()
            if not future.set_running_or_notify_cancel():
                continue
            try:
                with operations.computing(operations.INTERLUDE):
                    value = function()
                future.set_result(value)
            except BaseException as error:  # raised where the result is awaited
                future.set_exception(error)
