"""Reads ranges of a tensor from a safetensors file.

The library either reads the whole tensor for each slice, or maps the file, whose pages then count as used memory.
"""

import math
from pathlib import Path
from typing import NamedTuple

import torch

from swarm.errors import ConfigError, one_line
from swarm.host.safetensors_header import DTYPES, TensorEntry, read_header

_READABLE = ("F64", "F32", "BF16", "F16", "U8")


class StoredTensor(NamedTuple):
    path: Path
    offset: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    appended: torch.Tensor | None = None
    """Values in fp32 that follow the stored ones"""

    def read(self, start: int, end: int) -> torch.Tensor:
        """The values [start, end) of the flattened tensor, in fp32. Raises ConfigError."""
        if self.appended is not None and end > (numel := math.prod(self.shape)):
            rest = self.appended[max(0, start - numel) : end - numel]
            return torch.cat([self.read(start, numel), rest]) if start < numel else rest
        values = torch.empty(end - start, dtype=self.dtype)
        try:
            with self.path.open("rb") as file:
                file.seek(self.offset + start * self.dtype.itemsize)
                if file.readinto(values.view(torch.uint8).numpy().data) != values.nbytes:
                    raise OSError("the file is incomplete")
        except OSError as error:
            raise ConfigError(
                f"cannot load the weights in {self.path}", why=one_line(error), do="check the files"
            ) from None
        return values.float()


def float_tensors(path: Path) -> dict[str, StoredTensor]:
    """The floating-point tensors and the bytes of a file whose header the library has validated. Raises OSError."""
    return {
        name: StoredTensor(path, entry.span.start, torch_dtype(entry), entry.shape)
        for name, entry in read_header(path).tensors.items()
        if entry.dtype in _READABLE
    }


def torch_dtype(entry: TensorEntry) -> torch.dtype:
    """The torch type of a stored tensor. Raises KeyError for a type that swarm does not read."""
    dtype: torch.dtype = getattr(torch, DTYPES[entry.dtype])
    return dtype
