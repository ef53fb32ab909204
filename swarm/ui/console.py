"""The terminal output of a peer: `--ui plain`, `live` or `json`.

A `ViewThread` listens to the bus and only queues events; its thread writes them. Otherwise a paused terminal (Ctrl+S, a
mouse selection) or a slow reader would block training, and other peers would consider this one dead. After a broken
pipe it writes nothing, and training continues.
"""

import atexit
import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable
from typing import Protocol, TextIO

from swarm.errors import ConfigError
from swarm.events import (
    Activity,
    Check,
    Complete,
    Event,
    Left,
    MemberScore,
    Operations,
    Progress,
    Ready,
    Round,
    Validation,
    Warning,
)
from swarm.host.operations import OperationLines
from swarm.host.program import runnable
from swarm.ui.blocks import ending_block, join_block
from swarm.ui.journal import json_line
from swarm.ui.status import (
    UiState,
    activity_line,
    apply_event,
    arrival_lines,
    round_line,
    sample_lines,
    status_line,
    validation_line,
)
from swarm.units import printable
lazy from swarm.ui.live import LiveView

KINDS = ("auto", "plain", "live", "json")
_MAX_QUEUED = 10_000
_IDLE_S = 0.5
_REPEAT_S = 60.0


class View(Protocol):
    """One way to show events. `now`: monotonic seconds when the event happened."""

    def show(self, event: Event, now: float) -> None: ...
    def idle(self) -> None: ...
    def close(self) -> None: ...


def make_ui(
    kind: str,
    stream: TextIO,
    *,
    verbose: bool = False,
    clock: Callable[[], float] = time.monotonic,
    interval_s: float = 3.0,
) -> ViewThread:
    """Create a listener for `Bus.listen`, which the caller must close. `kind` is one of KINDS. `verbose` adds a line
    per round. `interval_s` is the minimum time between two status lines."""
    if kind not in KINDS:
        raise ConfigError(f"--ui {kind} is unknown", do=f"use one of {', '.join(KINDS)}")
    if kind == "auto":
        kind = "live" if stream.isatty() and os.environ.get("TERM", "dumb") != "dumb" else "plain"
    if kind == "json":
        return ViewThread(JsonView(stream), stream, clock=clock)
    if kind == "live":
        return ViewThread(LiveView(stream, verbose=verbose), stream, clock=clock)
    return ViewThread(PlainView(stream, verbose=verbose, interval_s=interval_s), stream, clock=clock)


class ViewThread:
    """Shows events in a view, on a thread of its own."""

    def __init__(self, view: View, stream: TextIO, *, clock: Callable[[], float]) -> None:
        self.view = view
        self._stream = stream
        self._clock = clock
        self._queue: queue.Queue[tuple[Event, float] | None] = queue.Queue(_MAX_QUEUED)
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="screen", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # the last events before an exception matter most

    def __call__(self, event: Event) -> None:
        with contextlib.suppress(queue.Full):  # the terminal was paused for hours; the journal has the event
            self._queue.put_nowait((event, self._clock()))

    def close(self, timeout_s: float = 2.0) -> None:
        """Show what is queued, and stop. Gives up on a paused terminal after `timeout_s`. Safe to call twice."""
        if self._closed:
            return
        self._closed = True
        atexit.unregister(self.close)
        try:
            self._queue.put(None, timeout=timeout_s)
        except queue.Full:
            return
        self._thread.join(timeout_s)

    def _run(self) -> None:
        try:
            while True:
                try:
                    item = self._queue.get(timeout=_IDLE_S)
                except queue.Empty:
                    self.view.idle()
                    continue
                if item is None:
                    break
                self.view.show(*item)
            self.view.close()
        except OSError, ValueError:  # broken pipe, terminal gone, stream closed
            self._go_quiet()
            while self._queue.get() is not None:
                pass

    def _go_quiet(self) -> None:
        """Redirect the stream to /dev/null. Python flushes stdout when it ends, and would turn exit code 0 into 120."""
        with contextlib.suppress(OSError, ValueError):
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self._stream.fileno())
            os.close(nowhere)


class JsonView:
    """One JSON object in each line, exactly `event.as_json()`, because scripts rely on it."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._has_begun = False

    def show(self, event: Event, now: float) -> None:
        if isinstance(event, Operations) and not self._has_begun:  # scripts expect the checklist first
            return
        self._has_begun = True
        self._stream.write(json_line(event))
        self._stream.flush()

    def idle(self) -> None:
        pass

    def close(self) -> None:
        pass


class PlainView:
    """Plain lines for terminals, pipes and log files: checklist, join command, then periodic status lines."""

    def __init__(self, stream: TextIO, *, verbose: bool, interval_s: float) -> None:
        self._stream = stream
        self._verbose = verbose
        self._interval_s = interval_s
        self._status = UiState()
        self._next_status = float("-inf")
        self._shown: str | None = None
        self._warned: dict[str, tuple[float, int]] = {}
        self._write_operations = OperationLines(self._write)

    def show(self, event: Event, now: float) -> None:
        before = self._status
        self._status = apply_event(self._status, event)
        for line in arrival_lines(before.progress, event) if isinstance(event, Progress) else ():
            self._write(line)
        if isinstance(event, Check):
            self._write(check_line(event, details=self._verbose))
        elif isinstance(event, Ready):
            self._write(f"\n{join_block(event)}\n")
        elif isinstance(event, Progress) and now >= self._next_status:
            self._next_status = now + self._interval_s
            self._write_status()
        elif isinstance(event, Round) and self._verbose:
            self._write(round_line(event))
        elif isinstance(event, Activity):
            self._write(activity_line(event))
        elif isinstance(event, Operations):
            self._write_operations(event)
        elif isinstance(event, Validation):
            self._write(f"held out, after {event.swarm_tokens:,} tokens: {validation_line(event)}")
            for line in sample_lines(event):
                self._write(line)
        elif isinstance(event, MemberScore):
            self._write(f"held out, {event.text}")
        elif isinstance(event, Complete):
            self._write_status()
            self._write(f"\n{ending_block(event)}")
        elif isinstance(event, Warning) and event.is_over:
            self._write(printable(event.text))
        elif isinstance(event, Warning):
            self._warn(event.text, now)
        elif isinstance(event, Left):
            self._write_status()
            self._write(f"left: {printable(event.reason)}")

    def idle(self) -> None:
        pass

    def close(self) -> None:
        pass

    def _write_status(self) -> None:
        figures = status_line(self._status, wall_time=0.0)  # without the age, which changes by itself
        if figures and figures != self._shown:  # repeated numbers at the end would look like progress
            self._shown = figures
            self._write(status_line(self._status))

    def _warn(self, text: str, now: float) -> None:
        """Show the same warning at most once a minute, so that one dead peer does not fill the screen."""
        since, hidden = self._warned.get(text, (float("-inf"), 0))
        if now - since < _REPEAT_S:
            self._warned[text] = since, hidden + 1
            return
        self._warned = {other: seen for other, seen in self._warned.items() if now - seen[0] < _REPEAT_S}
        self._warned[text] = now, 0
        self._write(f"warning: {runnable(printable(text))}{f' ({hidden} more times)' if hidden else ''}")

    def _write(self, line: str) -> None:
        encoding = self._stream.encoding or "utf-8"  # for a Cyrillic name on an ASCII terminal
        self._stream.write(line.encode(encoding, "replace").decode(encoding) + "\n")
        self._stream.flush()


def check_line(check: Check, *, details: bool = False) -> str:
    """One line; with `details` also, indented below it, the further lines of the check's text."""
    text, *table = check.text.split("\n")
    lines = [f"  {printable(check.name):<10} {check.seconds:5.1f} s  {runnable(printable(text))}"]
    return "\n".join([*lines, *(f"{'':22}{printable(row)}" for row in table if details)])
