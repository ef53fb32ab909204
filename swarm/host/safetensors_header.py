"""Reads and writes the header of a safetensors file (https://huggingface.co/docs/safetensors).

A file is the length of its header in 8 bytes, the header in JSON, and the bytes of the tensors. The library handles
only whole files, while swarm streams files that are larger than main memory. Imports no torch.
"""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

LENGTH_BYTES = 8
MAX_LENGTH = 100_000_000
"""The format's limit"""
DTYPES = {
    "I64": "int64",
    "F64": "float64",
    "F32": "float32",
    "I32": "int32",
    "BF16": "bfloat16",
    "F16": "float16",
    "I16": "int16",
    "I8": "int8",
    "U8": "uint8",
    "BOOL": "bool",
}
"""Their names in torch. The library writes tensors in this order, which aligns all of them"""
_CODES = {f"torch.{name}": code for code, name in DTYPES.items()}
_METADATA = "__metadata__"


class TensorEntry(NamedTuple):
    dtype: str
    """Such as F32"""
    shape: tuple[int, ...]
    span: range
    """Its bytes in the file"""


class Header(NamedTuple):
    tensors: dict[str, TensorEntry]
    metadata: dict[str, str]

    @classmethod
    def parse(cls, table: Mapping[str, Any], data_start: int) -> Header:
        """Read the JSON header of a file whose tensors begin at `data_start`. Raises ValueError."""
        try:
            tensors = {}
            for name, entry in table.items():
                if name != _METADATA:
                    start, end = entry["data_offsets"]
                    span = range(data_start + start, data_start + end)
                    tensors[name] = TensorEntry(entry["dtype"], tuple(entry["shape"]), span)
            return cls(tensors, dict(table.get(_METADATA) or {}))
        except AttributeError, KeyError, TypeError:
            raise ValueError("its header does not describe tensors") from None


def dtype_code(dtype: object) -> str:
    """What the format calls a torch dtype."""
    return _CODES[str(dtype)]


def header_length(first_bytes: bytes, max_length: int = MAX_LENGTH) -> int:
    """Read the header's length from the first `LENGTH_BYTES` of a file. Raises ValueError."""
    length = int.from_bytes(first_bytes, "little")
    if length > max_length:
        raise ValueError("it is not a safetensors file")
    return length


def read_header(path: Path, max_length: int = MAX_LENGTH) -> Header:
    """Read the header of a safetensors file. Raises OSError, ValueError and RecursionError."""
    with open(path, "rb") as file:
        length = header_length(file.read(LENGTH_BYTES), max_length)
        return Header.parse(json.loads(file.read(length)), LENGTH_BYTES + length)


def encode_header(
    tensors: Iterable[tuple[str, str, Iterable[int], int]], metadata: Mapping[str, str] | None = None
) -> bytes:
    """The start of a file in which these tensors follow in order. Each is (name, dtype, shape, number of bytes)."""
    table: dict[str, object] = {} if metadata is None else {_METADATA: metadata}
    start = 0
    for name, dtype, shape, num_bytes in tensors:
        table[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [start, start + num_bytes]}
        start += num_bytes
    text = json.dumps(table, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)  # so that the tensors are aligned
    return len(text).to_bytes(LENGTH_BYTES, "little") + text
