"""A file whose chunks arrive in any order, over any number of connections and processes.

    KEY           the chunks that have arrived, each at its place
    KEY.hashes    the hash of each of them

Nothing is synced. A chunk counts only if it still has its hash, so a torn write or a flipped bit costs one chunk.
"""

import contextlib
import itertools
import os
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path

from blake3 import blake3

from swarm.host import operations
from swarm.host.files import open_private, remove_file
from swarm.host.hardware.write_budget import ALL_WRITES

HASH_BYTES = 16
HASHES_SUFFIX = ".hashes"


class PartialFile:
    """Any thread may call any method. All raise OSError."""

    def __init__(self, folder: Path, key: str, chunk_sizes: Iterable[int]) -> None:
        """`key` identifies the content, so that a download continues only its own chunks."""
        self.path = folder / key
        self.key = key
        self.spans = [range(*ends) for ends in itertools.pairwise(itertools.accumulate(chunk_sizes, initial=0))]
        self.size = self.spans[-1].stop if self.spans else 0
        self._hashes = folder / f"{key}{HASHES_SUFFIX}"

    def missing(self) -> list[int]:
        """The chunks that have yet to be written. It creates the file."""
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        hashes = self._hashes.read_bytes() if self._hashes.exists() else b""
        missing = []
        with open(open_private(self.path, os.O_RDWR | os.O_CREAT), "r+b") as file:
            if file.seek(0, os.SEEK_END) > self.size:
                file.truncate(self.size)
            file.seek(0)
            for index, span in enumerate(self.spans):
                data = file.read(len(span))
                if len(data) < len(span) or _hash_of(data) != hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]:
                    missing.append(index)
                operations.advance()
        return missing

    def write(self, index: int, data: bytes) -> None:
        _write_at(self.path, data, self.spans[index].start)
        _write_at(self._hashes, _hash_of(data), index * HASH_BYTES)

    def link_to(self, path: Path) -> None:
        """Give the complete file a second name. The first stays, so that a kill loses nothing until `remove`."""
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            os.link(self.path, path)
        except OSError:  # the file system has no hard links
            shutil.copy(self.path, path)

    def remove(self) -> None:
        remove_file(self._hashes)
        remove_file(self.path)


def even_chunks(size: int, chunk_bytes: int) -> list[int]:
    """The sizes of chunks of which only the last one is shorter."""
    return [min(chunk_bytes, size - start) for start in range(0, size, chunk_bytes)]


def remove_other_files(folder: Path, keys: Collection[str]) -> None:
    """Delete the chunks of files that are no longer wanted."""
    for path in folder.glob("*"):
        if path.name.removesuffix(HASHES_SUFFIX) not in keys:
            with contextlib.suppress(OSError):
                remove_file(path)


def _hash_of(data: bytes) -> bytes:
    return blake3(data).digest(HASH_BYTES)


def _write_at(path: Path, data: bytes, offset: int) -> None:
    with open(open_private(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
        file.seek(offset)
        ALL_WRITES.record(file.write(data))
