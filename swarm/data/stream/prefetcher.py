"""A thread that keeps rows of one source ready, and tries again if the source fails.

A source is read in chunks. The next chunk is made while the current one is used, so training does not wait for a source
that is faster than it. A source that raises an error is asked again after 1 s, 2 s, 4 s, ... up to 5 minutes. One that
hangs counts as stalled after `CHUNK_TIMEOUT_S`, until it has rows.

Python must not end while such a thread is inside pyarrow, as it is when it streams from the hub: the program would end
with "Fatal Python error". So it first waits a little for these threads.
"""

import abc
import atexit
import threading
import time
import weakref
from collections.abc import Callable

from swarm.data.examples.row_packing import PackedRow
from swarm.errors import SwarmError, one_line

BACKOFF_S, MAX_BACKOFF_S = 1.0, 300.0
CHUNK_TIMEOUT_S = 20.0
FIRST_CHUNK_TIMEOUT_S = 300.0
"""Includes the time to find, download and open the source"""
EMPTY_PASSES = 2
"""Epochs without a row after which a source counts as empty. One is not enough, since it may be the remainder of an
epoch"""

END_S = 5.0
"""How long the process waits at exit for chunks that are being read"""

Pause = Callable[[threading.Event, float], object]
"""Waits for the event, with a timeout in seconds"""


class Feed(abc.ABC):
    """The thread of a source, with its retries. `next_row` is for the training thread only.

    `changed` is notified when there are rows, and when the source fails. Its lock guards all feeds of a mixture."""

    def __init__(self, name: str, *, clock: Callable[[], float], changed: threading.Condition, pause: Pause) -> None:
        self.name = name
        self.error: Exception | None = None
        """The error of the last attempt to read the source; None if it succeeded"""
        self._clock = clock
        self._changed = changed
        self._pause = pause
        self._since = clock()
        """When the thread began to read its current chunk"""
        self._had_rows = False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._feed, name=f"text-{name}", daemon=True)

    def start(self) -> None:
        _started.add(self)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread after its current chunk. A thread that hangs ends with the process."""
        with self._changed:
            self._stop.set()
            self._changed.notify_all()

    def join(self, timeout_s: float) -> None:
        """Wait until the thread has ended, after `stop`."""
        self._thread.join(timeout_s)

    # -- with the lock held -----------------------------------------------------------------------------------------

    @abc.abstractmethod
    def has_row(self) -> bool: ...

    @abc.abstractmethod
    def next_row(self) -> PackedRow:
        """The row that `has_row` has just found."""

    def is_stalled(self) -> bool:
        """Whether no row is ready because the source has failed or timed out."""
        return not self.has_row() and (self.error is not None or self.patience_s() <= 0)

    def patience_s(self) -> float:
        """Seconds left until a source without rows counts as stalled."""
        return self._since + (CHUNK_TIMEOUT_S if self._had_rows else FIRST_CHUNK_TIMEOUT_S) - self._clock()

    # -- on its thread ----------------------------------------------------------------------------------------------

    @abc.abstractmethod
    def _read_next(self) -> None:
        """Make one more chunk ready, as soon as there is room for it."""

    def _feed(self) -> None:
        wait_s = BACKOFF_S
        while not self._stop.is_set():
            try:
                self._read_next()
                wait_s = BACKOFF_S
            except Exception as error:  # a library's error must not disable the source permanently
                with self._changed:
                    self.error = error
                    self._changed.notify_all()
                self._pause(self._stop, wait_s)
                wait_s = min(MAX_BACKOFF_S, 2 * wait_s)


_started: weakref.WeakSet[Feed] = weakref.WeakSet()


@atexit.register
def _end_threads() -> None:
    over = time.monotonic() + END_S
    for prefetcher in (found := list(_started)):
        prefetcher.stop()
    for prefetcher in found:
        prefetcher.join(max(0.0, over - time.monotonic()))


def reason(error: Exception) -> str:
    """Why a source has no rows, on one line."""
    return error.summary if isinstance(error, SwarmError) else f"{type(error).__name__}: {one_line(error)}"
