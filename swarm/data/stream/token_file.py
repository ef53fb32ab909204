"""The concatenated token ids of a text: in a tensor, or in a file if there are many."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

import torch

from swarm.data.files.text_cache import CachedFile


class TokenIds(Protocol):
    """An integer tensor [tokens], or an object that can be indexed like one."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> torch.Tensor: ...


class TokenFile:
    """Token ids in a file, read on demand."""

    def __init__(self, path: Path, dtype: torch.dtype) -> None:
        self._file, self._dtype = CachedFile(path), dtype

    def __len__(self) -> int:
        return self._file.size // self._dtype.itemsize

    def __getitem__(self, part: slice, /) -> torch.Tensor:
        first, end, _ = part.indices(len(self))
        size = self._dtype.itemsize
        return torch.frombuffer(bytearray(self._file.read(first * size, end * size)), dtype=self._dtype)
