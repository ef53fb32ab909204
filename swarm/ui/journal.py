"""Logs every event with its time to events.jsonl in the run's folder, for plots and bug reports.

The file stays under `MAX_JOURNAL_BYTES`: at that size, frequent events in its older part are downsampled, so that a
plot still covers the whole run. If the disk is full, the journal stops with one warning and training continues.
"""

import contextlib
import json
import math
import os
import re
import time
from collections.abc import Callable, Sequence
from typing import Any

from swarm.errors import HomeError
from swarm.events import Bus, Complete, Event, Progress
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write, open_private, read_at

JOURNAL_TAIL_BYTES = 65_536
MAX_JOURNAL_BYTES = 32 * 10**6
_LINE_START = re.compile(rb'\{"time": ([0-9]+(?:\.[0-9]+)?), "event": "(\w+)"')


class Journal:
    """A listener for `Bus.listen`.

    Appends to an existing file. It warns once on `bus` if it has to stop. `clock` returns Unix time."""

    def __init__(self, store: RunStore, *, bus: Bus, clock: Callable[[], float] = time.time) -> None:
        self.path = store.events.path
        self._bus = bus
        self._clock = clock
        self._descriptor: int | None = None
        try:
            self._descriptor = self._open()
            self._end_half_a_line(self._descriptor)
        except OSError as error:
            self._stop(error)

    def __call__(self, event: Event) -> None:
        if self._descriptor is None:
            return
        line = json_line(event, time=round(self._clock(), 3)).encode()
        try:
            # one unbuffered write for each line, so that a kill loses no event and cuts no earlier line
            written = os.write(self._descriptor, line)
            if written < len(line):  # the disk is full: the next write raises the error
                os.write(self._descriptor, line[written:])
            if os.fstat(self._descriptor).st_size > MAX_JOURNAL_BYTES:
                self._shrink()
        except (OSError, HomeError) as error:
            self._stop(error)

    def _open(self) -> int:
        return open_private(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND)

    def _shrink(self) -> None:
        """Halve the file. The newest quarter of its limit stays complete."""
        quarter = MAX_JOURNAL_BYTES // 4
        with self.path.open("rb") as file:
            file.seek(-quarter, os.SEEK_END)
            file.readline()
            older_bytes = file.tell()
            newest = file.read()
            # a stored journal may be of any size, so it is read piece by piece
            file.seek(0)
            older: list[bytes] = []
            while file.tell() < older_bytes:
                piece = file.read(min(4 * quarter, older_bytes - file.tell()))
                piece += b"" if piece.endswith(b"\n") else file.readline()
                older = thinned_lines([*older, *piece.splitlines(keepends=True)], quarter)
        self.close()  # Windows cannot replace an open file
        atomic_write(self.path, [*older, newest])
        self._descriptor = self._open()

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _stop(self, error: OSError | HomeError) -> None:
        self.close()  # first, because a warning can lead to another event
        why = error.summary if isinstance(error, HomeError) else error.strerror or error
        self._bus.warn(f"no more events are written to {self.path}: {why}; training continues")

    @staticmethod
    def _end_half_a_line(descriptor: int) -> None:
        """Start a new line if a full disk or a power failure has left a partial one."""
        size = os.fstat(descriptor).st_size
        if size and read_at(descriptor, 1, size - 1) != b"\n":
            os.write(descriptor, b"\n")


def thinned_lines(lines: Sequence[bytes], max_bytes: int) -> list[bytes]:
    """Downsample journal lines to `max_bytes`, keeping their order. Rare kinds of events are kept completely. The
    others share the remaining space equally, and keep the first line of each of a number of equal periods."""
    by_kind: dict[bytes, list[tuple[float, int]]] = {}
    for index, line in enumerate(lines):
        if match := _LINE_START.match(line):
            by_kind.setdefault(match[2], []).append((float(match[1]), index))
    sizes = {kind: sum(len(lines[index]) for _, index in events) for kind, events in by_kind.items()}
    kept: list[int] = []
    for done, kind in enumerate(sorted(by_kind, key=sizes.__getitem__)):
        events, share = by_kind[kind], max_bytes // (len(by_kind) - done)
        chosen = [index for _, index in events]
        start = min(events)[0]
        span_s = max(events)[0] - min(events)[0]
        periods = len(events)
        while (size := sum(len(lines[index]) for index in chosen)) > share:
            periods = min(periods, len(chosen)) * share // size
            firsts = {int((at - start) / (span_s + 1) * periods): index for at, index in reversed(events)}
            chosen = list(firsts.values()) if periods else []
        kept += chosen
        max_bytes -= size
    return [lines[index] for index in sorted(kept)]


def last_progress(store: RunStore) -> Progress | None:
    """The newest progress near the end of the journal in a run's folder."""
    for line in reversed(_last_lines(store)):
        with contextlib.suppress(ValueError, TypeError, KeyError):
            event = json.loads(line)
            if event["event"] == Progress.kind and event["loss"] is not None:
                return Progress(**{key: event[key] for key in event.keys() - {"event", "time"}})
    return None


def has_left(store: RunStore) -> bool:
    """Whether the peer has left the swarm in an orderly way after its last progress, and so has saved its work."""
    kinds = re.findall(rb'"event": "(progress|left)"', b"".join(_last_lines(store)))
    return kinds[-1:] != [b"progress"]


def _last_lines(store: RunStore) -> list[bytes]:
    with contextlib.suppress(OSError), store.events.path.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - JOURNAL_TAIL_BYTES))
        return file.readlines()
    return []


def last_ending(store: RunStore) -> Complete | None:
    """The summary in the journal in a run's folder, unless training went on after it."""
    ending = None
    with contextlib.suppress(OSError), store.events.path.open("rb") as file:
        for line in file:
            if b'"event": "activity", "state": "training"' in line:
                ending = None
            elif b'"event": "complete"' in line:
                with contextlib.suppress(ValueError, TypeError):
                    event = json.loads(line)
                    ending = Complete(**{key: event[key] for key in event.keys() - {"event", "time"}})
    return ending


def json_line(event: Event, **more: Any) -> str:
    """The event as one line of ASCII. Always valid JSON: a loss that is not a number becomes null."""
    return json.dumps(json_safe({**more, **event.as_json()}), allow_nan=False) + "\n"


def json_safe(value: Any) -> Any:
    """A copy of the value with null for infinity and NaN, which JSON does not have."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: json_safe(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [json_safe(inner) for inner in value]
    return value
