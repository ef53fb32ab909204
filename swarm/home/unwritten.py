"""Records that a running peer could not write. It goes on, says so, and writes them as soon as there is room.

A command must not use this, since it may report success only after its record is on disk.
"""

import contextlib
import threading
from dataclasses import dataclass
from pathlib import Path

from swarm.errors import HomeError
from swarm.events import Warning
from swarm.host.files import atomic_write

TOPIC = "unwritten records"


@dataclass(frozen=True)
class _Unwritten:
    content: bytes
    stamp: tuple[int, int] | None
    """The stamp of the file that it is to replace. If another writer has replaced that since, the content is
    outdated"""
    problem: str


_lock = threading.RLock()
_records: dict[Path, _Unwritten] = {}


def write_soon(path: Path, content: bytes) -> None:
    """Replace a file atomically: now, or else at a later call of `RecordWatch.poll`."""
    with _lock:
        _records.pop(path, None)
        try:
            atomic_write(path, content)
        except HomeError as error:
            _records[path] = _Unwritten(content, _stamp(path), error.summary)


def forget(path: Path) -> None:
    with _lock:
        _records.pop(path, None)


class RecordWatch:
    """Repeats the failed writes of one home folder."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._has_warned = False

    def poll(self) -> list[Warning]:
        """Try them again. Returns what to tell the user when writes begin to fail, and when all have succeeded."""
        problem = self._retry()
        if bool(problem) == self._has_warned:
            return []
        self._has_warned = bool(problem)
        text = f"{problem}. Free some disk space, and leave this peer running until it has written its records"
        return [Warning(text if problem else "this peer's records are written again", TOPIC, is_over=not problem)]

    def close(self) -> list[Warning]:
        """Try them a last time, and give up those that fail."""
        with _lock:
            problem = self._retry()
            lost = self._paths()
            for path in lost:
                forget(path)
        names = ", ".join(sorted(path.name for path in lost))
        return [Warning(f"the latest changes of {names} are not stored: {problem}", TOPIC)] if lost else []

    def _retry(self) -> str:
        with _lock:
            for path in self._paths():
                record = _records.pop(path)
                if record.stamp == _stamp(path):
                    write_soon(path, record.content)
            return next((_records[path].problem for path in self._paths()), "")

    def _paths(self) -> list[Path]:
        return [path for path in _records if path.absolute().is_relative_to(self._home)]


def _stamp(path: Path) -> tuple[int, int] | None:
    with contextlib.suppress(OSError):
        stat = path.stat()
        return stat.st_ino, stat.st_mtime_ns
    return None
