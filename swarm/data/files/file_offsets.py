"""Where in its files the samples of a streamed source are, so that a restart reads on from there.

A position counts samples, and which rows are samples only reading tells. So each place that was passed is noted in a
file: "SHARD SAMPLES ROW OFFSET" on a line. Without it, the shard is read from its beginning.
"""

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
"""a place is noted after so many samples or bytes"""
_ENDING = ".places"


@dataclass
class FilePlace:
    """Where the reader of a file begins. It moves this on before it gives a row, if it can begin there as well."""

    row: int = 0
    offset: int = 0
    """bytes of text before this row"""

    def skip_to(self, text: io.BufferedReader) -> None:
        """Move a text that was just opened to `offset`."""
        if text.seekable():
            text.seek(self.offset, io.SEEK_CUR)
        else:  # packed
            left = self.offset
            while left and (block := text.read(min(left, 2**20))):
                left -= len(block)


class KnownPlaces:
    """The places of one source. Safe from any thread."""

    def __init__(self, store: TextCache | None) -> None:
        """`store`: None: nothing is noted."""
        self._path = None if store is None else store.path(_ENDING)
        self._found: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        """shard -> (samples before, row, offset), sorted"""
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

    def last_before(self, shard: int, samples: int) -> tuple[int, FilePlace]:
        """(number of samples before it, the place)"""
        known = self._found[shard]
        index = bisect_right(known, (samples, 2**62, 0))
        passed, row, offset = known[index - 1] if index else (0, 0, 0)
        return passed, FilePlace(row, offset)

    def watch(self, shard: int, samples: Iterator[Sample], place: FilePlace, passed: int) -> Iterator[Sample]:
        """The same samples, which a reader gives that moves `place`, while places are noted."""
        if self._path is None:
            yield from samples
            return
        noted, offset = passed, place.offset
        for sample in samples:
            passed += 1
            if passed - noted >= SAMPLES_APART or place.offset - offset >= BYTES_APART:
                noted, offset = passed, place.offset
                self._note(shard, passed, place)
            yield sample

    def _note(self, shard: int, passed: int, place: FilePlace) -> None:
        known, found = self._found[shard], (passed, place.row, place.offset)
        if not (place.row or place.offset) or self._path is None or (known and found <= known[-1]):
            return
        insort(known, found)
        with contextlib.suppress(OSError), self._path.open("a") as file:  # a full disk only makes a restart slower
            file.write(f"{shard} {' '.join(map(str, found))}\n")
