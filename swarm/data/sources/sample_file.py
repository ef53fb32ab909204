"""Random access to documents in a file, without loading the others.

    texts      NAME 0 TEXT of each, one after the other
    ends       uint64 for each: bytes up to its end
    number     uint64
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from pathlib import Path
from typing import IO

import numpy as np

from swarm.data.base.sample import Sample
from swarm.data.files.text_cache import CachedFile

_NUMBER = 8


class SampleFile:
    """Reads a file of `write_samples`."""

    def __init__(self, path: Path) -> None:
        self._file = CachedFile(path)
        size = self._file.size
        count = int.from_bytes(self._file.read(size - _NUMBER, size), "little")
        self._ends = np.frombuffer(self._file.read(size - _NUMBER * (count + 1), size - _NUMBER), dtype="<u8")

    def __len__(self) -> int:
        return len(self._ends)

    def __getitem__(self, index: int, /) -> Sample:
        start = int(self._ends[index - 1]) if index else 0
        name, _, text = self._file.read(start, int(self._ends[index])).decode().partition("\0")
        return Sample(name, text)


def write_samples(file: IO[bytes], samples: Iterable[Sample]) -> None:
    """Write the names and texts of the samples, which is all that plain text has."""
    ends, end = array("Q"), 0
    for sample in samples:
        end += file.write(f"{sample.name}\0{sample.text}".encode())
        ends.append(end)
    ends.append(len(ends))
    file.write(np.array(ends, dtype="<u8").data)
