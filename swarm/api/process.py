"""A peer as a child process, and the events that it prints.

A peer takes over signals and torch's thread settings, and replaces its process to free memory for a pause. None of that
may happen to a user's script or notebook, so the API runs the same program as `swarm peer --ui json`.
"""

import atexit
import collections
import contextlib
import dataclasses
import json
import math
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tqdm.auto import tqdm

from swarm import errors, events
from swarm.config import PeerConfig
from swarm.events import Event, Failed, Ready
from swarm.host.processes import OWN_GROUP, TERMINATED
from swarm.peer.options.peer_options import peer_process
from swarm.peer.supervision.peer_waits import finish_child
from swarm.peer.supervision.restart import PARENT_VARIABLE, describe_exit

KEPT_EVENTS = 10_000
KEPT_STDERR_LINES = 20
LAST_EVENTS_S = 60.0
"""A process that the peer has started can keep its output open"""
_EVENT_TYPES = {cls.kind: cls for cls in vars(events).values() if isinstance(cls, type) and issubclass(cls, Event)}


class PeerProcess:
    """Runs a peer in a child process, and collects its events. Thread-safe. The peer finishes cleanly when this program
    ends, even if it is killed."""

    def __init__(self, config: PeerConfig) -> None:
        self.home = Path(config.home).expanduser().absolute()
        self.ready: Ready | None = None
        """The newest `Ready` event"""
        self._events: collections.deque[Event] = collections.deque(maxlen=KEPT_EVENTS)
        self._num_events = 0
        self._has_ended = False
        self._changed = threading.Condition()
        self.has_raised = False
        self._failed: Failed | None = None
        self._is_asked_to_finish = False
        self._stderr: collections.deque[str] = collections.deque(maxlen=KEPT_STDERR_LINES)
        # a session of its own keeps Ctrl+C and Jupyter's interrupt from reaching the peer
        self._process = subprocess.Popen(
            **peer_process(config, os.environ | {PARENT_VARIABLE: str(os.getpid())}),
            start_new_session=True,
            creationflags=OWN_GROUP,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
        )
        threading.Thread(target=self._read, name="swarm-events", daemon=True).start()
        atexit.register(self.finish)

    @property
    def is_running(self) -> bool:
        return not self._has_ended

    def events(self, *, start: int = 0, timeout: float | None = None) -> Iterator[tuple[int, Event]]:
        """Numbered events from `start` on, until the peer has ended or `timeout` seconds have passed."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            left_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            with self._changed:
                if start == self._num_events and not self._has_ended:
                    self._changed.wait(left_s)
                oldest = self._num_events - len(self._events)
                has_ended = self._has_ended
                numbers = range(max(start, oldest), self._num_events)
                new = [(number, self._events[number - oldest]) for number in numbers]
                start = self._num_events
            yield from new
            if has_ended or left_s == 0.0:
                return

    def finish(self) -> None:
        """Ask the peer to leave, and wait until it has. If this call is interrupted, the peer goes on leaving."""
        self._is_asked_to_finish = True
        finish_child(self._process, self.home)
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended, LAST_EVENTS_S)

    def raise_if_failed(self) -> None:
        """Raise the error with which the peer has ended, if any."""
        code = self._process.returncode
        if not self._has_ended or code == 0:
            return
        if (failed := self._failed) is not None:
            self.has_raised = True
            raise getattr(errors, failed.type, errors.SwarmError)(failed.what, why=failed.why, do=failed.do)
        # the peer has no signal handlers while Python starts and exits, and nothing to lose then
        if not (self._is_asked_to_finish and code == TERMINATED):
            raise errors.SwarmError(
                f"the peer has ended ({describe_exit(code)})",
                why="".join(self._stderr).strip(),
                do=f"its log is in {self.home}; the same call resumes the run",
            )

    def _read(self) -> None:
        assert self._process.stdout is not None and self._process.stderr is not None
        stderr_reader = threading.Thread(target=self._read_stderr, args=(self._process.stderr,), daemon=True)
        stderr_reader.start()
        with self._process:
            for line in self._process.stdout:
                if (event := _parse_event(line)) is not None:
                    self._add(event)
            stderr_reader.join()
        atexit.unregister(self.finish)
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def _read_stderr(self, lines: Iterator[str]) -> None:
        """Shows what a reward function prints. Errors of the start are raised instead."""
        for line in lines:
            self._stderr.append(line)
            if self.ready is not None:
                with contextlib.suppress(OSError, ValueError):  # the pipe must be drained even if stderr is closed
                    tqdm.write(line, file=sys.stderr, end="")

    def _add(self, event: Event) -> None:
        with self._changed:
            if isinstance(event, Ready):
                self.ready = event
            elif isinstance(event, Failed):
                self._failed = event
            self._events.append(event)
            self._num_events += 1
            self._changed.notify_all()


def _parse_event(line: str) -> Event | None:
    """None for other output, such as a `print` in a reward function."""
    try:
        values = json.loads(line)
        event_type = _EVENT_TYPES[values.pop("event")]
        floats = {field.name for field in dataclasses.fields(event_type) if field.type is float}
        return event_type(**values | {key: math.nan for key in floats if values[key] is None})  # JSON has no NaN
    except ValueError, TypeError, KeyError, AttributeError:
        return None
