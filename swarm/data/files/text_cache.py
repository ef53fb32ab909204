"""Files made of a run's text, so that it need not be in memory, and is not prepared again at the next start.

A file's name says what it was made of. One that was made of files as they no longer are is removed when its successor
is written.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from swarm.errors import DiskFull

CACHE_VERSION = 2
"""of the files, and of how long texts are cut"""
_PARTIAL = ".partial"


class TextCache:
    """The files of one run or source in a cache folder."""

    def __init__(self, folder: Path, *, settings: Sequence[object], content: Sequence[str]) -> None:
        """`settings`: how the text is read; `content`: the stamp of each file that is read. An empty one never equals
        another."""
        self._folder = folder / "text"
        content = [stamp or secrets.token_hex() for stamp in content]
        self._name, self._content = _digest([CACHE_VERSION, *settings]), _digest(content)

    def path(self, ending: str) -> Path:
        """Where the file of this type is, or will be."""
        return self._folder / f"{self._name}-{self._content}{ending}"

    @contextlib.contextmanager
    def write(self, ending: str) -> Iterator[IO[bytes]]:
        """The file to write. It is there after the block has ended without an error. Raises DiskFull."""
        path = self.path(ending)
        mine = f".{os.getpid()}{_PARTIAL}"
        partial = path.with_suffix(f".{secrets.token_hex(4)}{mine}")
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            for old in self._folder.glob(f"{self._name}-*"):  # out of date, or left by a peer that was killed
                if old.name.endswith((ending, _PARTIAL)) and not old.name.endswith(mine):
                    old.unlink(missing_ok=True)
            with partial.open("wb") as file:
                yield file
            partial.rename(path)
        except OSError as error:
            raise DiskFull(
                f"the text of this run cannot be prepared in {self._folder}", why=error.strerror or str(error),
                do="make room there, or choose another folder with --home; a source with `streaming` needs no room",
            ) from None
        finally:
            with contextlib.suppress(OSError):
                partial.unlink(missing_ok=True)


class CachedFile:
    """Reads only the bytes that are asked for. It is closed when nobody has it any more.

    It is not mapped: pages that were read would count as memory of the peer, until most of the file did."""

    def __init__(self, path: Path) -> None:
        self._number = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._number)
        self.size = os.fstat(self._number).st_size

    def read(self, start: int, end: int) -> bytes:
        return os.pread(self._number, end - start, start)


def stamp_of(path: Path) -> str:
    """Changes when a program writes the file."""
    found = path.stat()
    return f"{path} {found.st_size} {found.st_mtime_ns}"


def _digest(parts: Sequence[object]) -> str:
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()[:16]
