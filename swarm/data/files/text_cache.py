"""Caches files derived from a run's text, so that it need not stay in memory or be prepared again at the next start.

A file's name is a hash of its inputs. A stale file is removed when its replacement is written."""

import contextlib
import filecmp
import hashlib
import json
import os
import secrets
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from pathlib import Path
from typing import IO

from swarm.data.files.listing import FileStatus
from swarm.errors import DiskFull
from swarm.host.files import BINARY, read_at, replace_path

CACHE_VERSION = 2
"""Version of the file format and of the way long texts are split."""
_PARTIAL = ".partial"


class TextCache:
    """The files of one run or source in a cache folder.

    `settings`: how the text is read. `content`: the stamp of each input file; an empty stamp never matches."""

    def __init__(self, folder: Path, *, settings: Sequence[object], content: Sequence[str]) -> None:
        self._folder = folder / "text"
        content = [stamp or secrets.token_hex() for stamp in content]
        self._name = _digest([CACHE_VERSION, *settings])
        self._content = _digest(content)

    def path(self, ending: str) -> Path:
        """The path of the file with this extension, which may not exist yet."""
        return self._folder / f"{self._name}-{self._content}{ending}"

    @contextlib.contextmanager
    def write(self, ending: str) -> Iterator[IO[bytes]]:
        """Open the file for writing. It appears only if the context exits without an error. Raises DiskFull."""
        path = self.path(ending)
        mine = f".{os.getpid()}{_PARTIAL}"
        partial = path.with_suffix(f".{secrets.token_hex(4)}{mine}")
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            for old in self._folder.glob(f"{self._name}-*"):  # out of date, or left by a peer that was killed
                if old.name.endswith((ending, _PARTIAL)) and not old.name.endswith(mine):
                    with contextlib.suppress(PermissionError):  # Windows keeps a file that is being read
                        old.unlink(missing_ok=True)
            with partial.open("wb") as file:
                yield file
            if not (path.exists() and filecmp.cmp(partial, path, shallow=False)):
                replace_path(partial, path)
        except OSError as error:
            raise DiskFull(
                f"the text of this run cannot be prepared in {self._folder}",
                why=error.strerror or str(error),
                do="free up space there, or choose another folder with --home; a source with `streaming` needs none",
            ) from None
        finally:
            with contextlib.suppress(OSError):
                partial.unlink(missing_ok=True)

    def write_in_background[T](self, ending: str, blocks: Iterable[bytes], open_file: Callable[[Path], T]) -> Future[T]:
        """Write the file on a thread. The result is `open_file(path)`; cancelling it abandons the file."""
        result: Future[T] = Future()

        def work() -> None:
            try:
                with self.write(ending) as file:
                    for block in blocks:
                        if result.cancelled():
                            raise CancelledError
                        file.write(block)
                opened = open_file(self.path(ending))
            except BaseException as error:
                if result.set_running_or_notify_cancel():
                    result.set_exception(error)
            else:
                if result.set_running_or_notify_cancel():
                    result.set_result(opened)

        threading.Thread(target=work, name="text-cache", daemon=True).start()
        return result


class CachedFile:
    """Reads byte ranges of a file, which is closed when the object is garbage-collected.

    It is not memory-mapped, since every page that was read would count towards the peer's memory."""

    def __init__(self, path: Path) -> None:
        self._number = os.open(path, os.O_RDONLY | BINARY)
        weakref.finalize(self, os.close, self._number)
        self.size = os.fstat(self._number).st_size

    def read(self, start: int, end: int) -> bytes:
        return read_at(self._number, end - start, start)


def stamp_of(path: Path, status: FileStatus | None = None) -> str:
    """A string that changes when the file is modified. Without its `status`, the file is examined."""
    if status is None:
        found = path.stat()
        status = FileStatus(found.st_size, found.st_mtime_ns)
    return f"{path} {status.size} {status.modified_ns}"


def _digest(parts: Sequence[object]) -> str:
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()[:16]
