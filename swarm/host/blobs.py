"""Immutable byte strings that need not be in memory. `blob[start:end]` reads a range of one, and `blob[:]` all."""

import errno
import hashlib
import os
import tempfile
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from swarm.host.files import open_deletable, read_at
from swarm.host.hardware.write_budget import ALL_WRITES


@dataclass(frozen=True, eq=False)
class LazyBytes:
    size: int
    read: Callable[[int, int], bytes]
    """Takes a size and an offset. Any thread may call it"""
    sha256: str = ""
    """The digest of the bytes, or an empty string if it is not known"""

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, span: slice) -> bytes:
        """Read a range of the bytes. Raises OSError."""
        start, end, _ = span.indices(self.size)
        data = self.read(end - start, start)
        if len(data) != end - start:
            raise OSError(errno.EIO, "a file is truncated")
        return data


Blob = bytes | LazyBytes


def sha256_of(blob: Blob) -> str:
    if isinstance(blob, LazyBytes) and blob.sha256:
        return blob.sha256
    return hashlib.sha256(blob[:]).hexdigest()


def open_blob(path: Path) -> LazyBytes:
    """The content of a file, which stays readable if the file is deleted. Raises OSError."""
    descriptor = open_deletable(path)
    return _from_descriptor(descriptor, os.fstat(descriptor).st_size)


def temporary_blob(folder: Path, size: int, parts: Iterable[tuple[int, memoryview]]) -> LazyBytes:
    """Write (offset, data) pairs to a file of zeros that not even a kill leaves behind. Raises OSError."""
    with tempfile.TemporaryFile(dir=folder, prefix=".", suffix=".tmp") as file:
        if size:  # On a Windows drive under WSL2, a deleted file can be neither truncated nor asked for its size.
            file.seek(size - 1)
            file.write(bytes(1))
        for offset, data in parts:
            file.seek(offset)
            ALL_WRITES.record(file.write(data))
        file.flush()
        return _from_descriptor(os.dup(file.fileno()), size)


def _from_descriptor(descriptor: int, num_bytes: int) -> LazyBytes:
    blob = LazyBytes(num_bytes, lambda size, offset: read_at(descriptor, size, offset))
    weakref.finalize(blob, os.close, descriptor)
    return blob
