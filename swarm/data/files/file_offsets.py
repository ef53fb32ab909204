"""File offsets of the samples of a streamed source, so that a restart can resume there.

A position counts samples, and only reading shows which rows are samples. So offsets are recorded in a file, one "SHARD
SAMPLES ROW OFFSET" per line. Without that file, the shard is read from its start."""

from __future__ import annotations

import contextlib
import io
from bisect import bisect_right, insort
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from swarm.data.base.sample import Sample
from swarm.data.files.text_cache import TextCache
from swarm.errors import DiskFull

SAMPLES_APART, BYTES_APART = 1_000, 2**24
"""An offset is recorded after this many samples or bytes."""
_ENDING = ".places"


@dataclass
class FilePosition:
    """The position at which a reader starts. A reader that can resume advances it before it yields each row."""

    row: int = 0
    offset: int = 0
    """Number of bytes before this row."""

    def reset(self) -> None:
        """For rows at which reading cannot resume."""
        self.row = self.offset = 0

    def skip_to(self, text: io.BufferedReader) -> None:
        """Advance a newly opened stream to `offset`."""
        if text.seekable():
            text.seek(self.offset, io.SEEK_CUR)
        else:  # compressed
            left = self.offset
            while left and (block := text.read(min(left, 2**20))):
                left -= len(block)


class KnownOffsets:
    """The recorded offsets of one source. Thread-safe."""

    def __init__(self, store: TextCache | None) -> None:
        """Without a `store`, nothing is recorded."""
        self._path = None if store is None else store.path(_ENDING)
        self._found: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        """Maps a shard to its sorted entries (preceding samples, row, offset)."""
        if store is None or self._path is None:
            return
        if not self._path.exists():
            with contextlib.suppress(DiskFull), store.write(_ENDING):
                pass
        with contextlib.suppress(OSError, ValueError):
            for line in self._path.read_text().splitlines(keepends=True):
                shard, samples, row, offset = map(int, line.split())
                if line.endswith("\n"):
                    insort(self._found[shard], (samples, row, offset))

    def last_before(self, shard: int, samples: int) -> tuple[int, FilePosition]:
        """Return the nearest recorded position that is not later, as (number of preceding samples, position)."""
        known = self._found[shard]
        index = bisect_right(known, (samples, 2**62, 0))
        passed, row, offset = known[index - 1] if index else (0, 0, 0)
        return passed, FilePosition(row, offset)

    def watch(self, shard: int, samples: Iterator[Sample], position: FilePosition, passed: int) -> Iterator[Sample]:
        """Yield `samples` and record offsets. Their reader must advance `position`."""
        if self._path is None:
            yield from samples
            return
        noted, offset = passed, position.offset
        for sample in samples:
            passed += 1
            if passed - noted >= SAMPLES_APART or position.offset - offset >= BYTES_APART:
                noted, offset = passed, position.offset
                self._note(shard, passed, position)
            yield sample

    def _note(self, shard: int, passed: int, position: FilePosition) -> None:
        known, found = self._found[shard], (passed, position.row, position.offset)
        if not (position.row or position.offset) or self._path is None or (known and found <= known[-1]):
            return
        insort(known, found)
        with contextlib.suppress(OSError), self._path.open("a") as file:  # a full disk only makes a restart slower
            file.write(f"{shard} {' '.join(map(str, found))}\n")
