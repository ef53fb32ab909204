"""The token ids of a text end to end: in a tensor, or in a file where they are many."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

import torch

from swarm.data.files.text_cache import CachedFile


class TokenIds(Protocol):
    """A tensor [tokens] of any integer type, or what can be read like one."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> torch.Tensor: ...


class TokenFile:
    """Token ids in a file, of which only what is asked for is in memory."""

    def __init__(self, path: Path, dtype: torch.dtype) -> None:
        self._file, self._dtype = CachedFile(path), dtype

    def __len__(self) -> int:
        return self._file.size // self._dtype.itemsize

    def __getitem__(self, part: slice, /) -> torch.Tensor:
        first, end, _ = part.indices(len(self))
        size = self._dtype.itemsize
        return torch.frombuffer(bytearray(self._file.read(first * size, end * size)), dtype=self._dtype)
