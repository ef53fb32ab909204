"""A file that is read by byte ranges, on this machine or on the hub."""

import io
from collections.abc import Callable
from pathlib import Path, PurePosixPath
from types import SimpleNamespace
from typing import Any, cast

LEAST_READ_AHEAD = 2**16
MOST_READ_AHEAD = 2**21
"""The read-ahead doubles while reading is sequential, so that a glance is cheap and a long read needs few requests"""

Fetch = Callable[[int, int], bytes]
"""Returns the bytes [start, end) of a file."""


class RangedFile:
    """A file that is read by ranges. It has the part of `Path`'s interface that the file readers use, and knows how far
    they have read.

    `location` names the file in messages, and ends with its name."""

    def __init__(self, location: str, size: int, fetch: Fetch, *, is_remote: bool = False) -> None:
        path = PurePosixPath(location)
        self.name = path.name
        self.stem = path.stem
        self.suffix = path.suffix
        self.size = size
        self.is_remote = is_remote
        self._location = location
        self._fetch = fetch
        self._streams: list[_RangeStream] = []

    @classmethod
    def local(cls, path: Path, location: str = "", *, size: int | None = None) -> RangedFile:
        def fetch(start: int, end: int) -> bytes:
            with path.open("rb") as file:
                file.seek(start)
                return file.read(end - start)

        return cls(location or str(path), path.stat().st_size if size is None else size, fetch)

    def __str__(self) -> str:
        return self._location

    def copy(self) -> RangedFile:
        """A copy of the file with a `position` of its own."""
        return RangedFile(self._location, self.size, self._fetch, is_remote=self.is_remote)

    def as_path(self) -> Path:
        return cast(Path, self)

    def stat(self) -> SimpleNamespace:
        return SimpleNamespace(st_size=self.size, st_mtime_ns=0)

    def open(self, mode: str = "rb", buffering: int = 0) -> io.RawIOBase:
        stream = _RangeStream(self._fetch, self.size, self.size)
        self._streams = [*(other for other in self._streams if not other.closed), stream]
        return stream

    def open_range(self, *, expected_end: int | None = None) -> io.RawIOBase:
        """A stream that reads ahead towards `expected_end`, and only little beyond it. By default, not at all."""
        return _RangeStream(self._fetch, self.size, expected_end)

    @property
    def position(self) -> int:
        """The offset of the oldest stream that is still open, or else the size. Later streams only probe the file."""
        return next((stream.tell() for stream in self._streams if not stream.closed), self.size)


class SmallFile:
    """Holds the content of a file, which the readers open several times to probe it. It has the interface of
    `RangedFile`.

    The constructor raises OSError."""

    def __init__(self, path: Path) -> None:
        self.name = path.name
        self.stem = path.stem
        self.suffix = path.suffix
        self.stat = path.stat
        self._location = str(path)
        self.content = path.read_bytes()

    def __str__(self) -> str:
        return self._location

    def as_path(self) -> Path:
        return cast(Path, self)

    def is_utf8(self) -> bool:
        return self.content.decode("utf-8", "ignore").encode() == self.content

    def open(self, mode: str = "rb", buffering: int = 0) -> io.BytesIO:
        return io.BytesIO(self.content)


class _RangeStream(io.RawIOBase):
    def __init__(self, fetch: Fetch, size: int, expected_end: int | None) -> None:
        self._fetch = fetch
        self._size = size
        self._expected_end = expected_end
        self._offset = 0
        self._ahead = memoryview(b"")
        self._read_ahead = LEAST_READ_AHEAD

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        offset += (0, self._offset, self._size)[whence]
        if offset != self._offset:
            self._offset = offset
            self._ahead = memoryview(b"")
            self._read_ahead = LEAST_READ_AHEAD
        return offset

    def readinto(self, buffer: Any) -> int:
        start = self._offset + len(self._ahead)
        needed = min(self._size, self._offset + len(buffer))
        if start < needed:
            distance = 0 if self._expected_end is None else abs(self._expected_end - start)
            end = max(needed, min(start + min(self._read_ahead, distance), self._size))
            self._ahead = memoryview(bytes(self._ahead) + self._fetch(start, end))
            self._read_ahead = min(2 * self._read_ahead, MOST_READ_AHEAD)
        count = min(len(buffer), len(self._ahead))
        buffer[:count] = self._ahead[:count]
        self._ahead = self._ahead[count:]
        self._offset += count
        return count

    def close(self) -> None:
        self._ahead = memoryview(b"")
        super().close()
