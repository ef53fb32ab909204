"""Scratch files for states and results that are on their way to another peer, or from one.

What outlives its process is checked against hashes, so nothing is synced and a torn write does no harm.
"""

import asyncio
import contextlib
import math
import os
import secrets
import shutil
import threading
import weakref
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

from swarm.host.blobs import Blob, LazyBytes, open_blob, sha256_of
from swarm.host.files import open_private, remove_file
from swarm.host.hardware.write_budget import ALL_WRITES

SCRATCH_PREFIX = "scratch-"
"""Such files are of no use after a restart"""


class Spool(Protocol):
    """A place for scratch files. `write`, `read` and `open` raise OSError."""

    def sizes(self, prefix: str) -> dict[str, int]:
        """The sizes of the files whose names begin with `prefix`."""

    def has_room(self, num_bytes: int) -> bool: ...

    def write(self, name: str, data: bytes | memoryview, offset: int = 0) -> None: ...

    def read(self, name: str, size: int, offset: int = 0) -> bytes:
        """Read a range of a file. Returns fewer bytes at the end of the file."""

    def open(self, name: str) -> Blob:
        """The content of a complete file, which stays readable after `remove`."""

    def remove(self, *names: str) -> None: ...

    async def run[T](self, work: Callable[[], T]) -> T:
        """Call `work`, which uses this spool, without making the event loop wait for a disk."""


class DiskSpool:
    """A spool in a folder.

    `reserved_bytes` of the disk stay free. The folder is created by the first write."""

    def __init__(self, folder: Path, *, reserved_bytes: int = 0) -> None:
        self._folder = folder
        self._reserved_bytes = reserved_bytes

    def sizes(self, prefix: str) -> dict[str, int]:
        sizes = {}
        for path in sorted(self._folder.glob(f"{prefix}*")):
            with contextlib.suppress(OSError):
                sizes[path.name] = path.stat().st_size
        return sizes

    def has_room(self, num_bytes: int) -> bool:
        try:
            return shutil.disk_usage(self._folder.parent).free >= num_bytes + self._reserved_bytes
        except OSError:
            return False

    def write(self, name: str, data: bytes | memoryview, offset: int = 0) -> None:
        self._folder.mkdir(exist_ok=True)
        with open(open_private(self._folder / name, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.seek(offset)
            ALL_WRITES.record(file.write(data))

    def read(self, name: str, size: int, offset: int = 0) -> bytes:
        with (self._folder / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def open(self, name: str) -> Blob:
        return open_blob(self._folder / name)

    def remove(self, *names: str) -> None:
        for name in names:
            with contextlib.suppress(OSError):
                remove_file(self._folder / name)

    async def run[T](self, work: Callable[[], T]) -> T:
        return await asyncio.to_thread(work)


class MemorySpool:
    """A spool in memory, for peers without a folder, such as simulated ones."""

    def __init__(self, *, is_full: bool = False) -> None:
        self._is_full = is_full
        self._files: dict[str, bytearray] = {}

    def sizes(self, prefix: str) -> dict[str, int]:
        return {name: len(data) for name, data in list(self._files.items()) if name.startswith(prefix)}

    def has_room(self, num_bytes: int) -> bool:
        return not self._is_full

    def write(self, name: str, data: bytes | memoryview, offset: int = 0) -> None:
        file = self._files.setdefault(name, bytearray())
        file.extend(bytes(max(0, offset - len(file))))
        file[offset : offset + len(data)] = data

    def read(self, name: str, size: int, offset: int = 0) -> bytes:
        if name not in self._files:
            raise FileNotFoundError(name)
        return bytes(self._files[name][offset : offset + size])

    def open(self, name: str) -> Blob:
        return self.read(name, len(self._files.get(name, b"")))

    def remove(self, *names: str) -> None:
        for name in names:
            self._files.pop(name, None)

    async def run[T](self, work: Callable[[], T]) -> T:
        return work()


class Scratch:
    """Keeps byte strings for as long as they are referenced: in memory up to a limit, and otherwise in files."""

    def __init__(self, spool: Spool, *, memory_bytes: float = math.inf) -> None:
        self.memory_bytes = memory_bytes
        self._spool = spool
        self._in_memory: weakref.WeakSet[LazyBytes] = weakref.WeakSet()
        self._lock = threading.Lock()

    def keep(self, data: Blob) -> Blob:
        """Keep bytes in memory if there is room, and otherwise in a file. Any thread may call it. Raises OSError."""
        if self.memory_bytes == math.inf or isinstance(data, LazyBytes) or not data:
            return data
        sha256 = sha256_of(data)
        with self._lock:
            if sum(map(len, self._in_memory)) + len(data) <= self.memory_bytes:
                blob = LazyBytes(len(data), lambda size, offset: data[offset : offset + size], sha256)
                self._in_memory.add(blob)
                return blob
        name = scratch_name()
        blob = LazyBytes(len(data), partial(self._spool.read, name), sha256)
        weakref.finalize(blob, self._spool.remove, name)
        self._spool.write(name, data)
        return blob


def scratch_name() -> str:
    return SCRATCH_PREFIX + secrets.token_hex(8)
