"""Writes and reads safetensors files window by window, so that neither needs memory."""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.vectors import Vector, bytes_of
from swarm.host import operations
from swarm.host.blobs import LazyBytes, open_blob
from swarm.host.files import atomic_write
from swarm.host.hardware.write_budget import ALL_WRITES
from swarm.host.safetensors_header import LENGTH_BYTES, Header, dtype_code, encode_header, read_header
from swarm.model.weights.stored_tensor import torch_dtype


def write_tensors(
    path: Path,
    tensors: Mapping[str, Vector],
    metadata: Mapping[str, str],
    *,
    lazy_dtype: torch.dtype = torch.float32,
    on_piece: Callable[[bytes | memoryview], object] = len,
) -> None:
    """Write tensors of any device, and lazy vectors in `lazy_dtype`: the whole file or nothing. Unlike safetensors' own
    writer, this copies only a window to main memory at a time. Raises HomeError."""

    def counted() -> Iterator[bytes | memoryview]:
        for piece in file_pieces(tensors, metadata, lazy_dtype):
            on_piece(piece)
            ALL_WRITES.record(memoryview(piece).nbytes)
            yield piece
            operations.advance(memoryview(piece).nbytes, operations.WRITTEN)

    atomic_write(path, counted())


def write_hashed(path: Path, tensors: Mapping[str, Vector], *, lazy_dtype: torch.dtype = torch.float32) -> str:
    """Write tensors as `write_tensors` does, for a file that has no digest of its own. Returns its SHA-256."""
    digest = hashlib.sha256()
    write_tensors(path, tensors, {}, lazy_dtype=lazy_dtype, on_piece=digest.update)
    return digest.hexdigest()


class TensorInFile(NamedTuple):
    data: LazyBytes
    dtype: torch.dtype
    shape: tuple[int, ...]

    def copy_to(self, target: torch.Tensor) -> None:
        """Copy it window by window to a tensor of the same shape and type."""
        flat = target.reshape(-1)
        size = self.dtype.itemsize
        for start, end in vectors.windows(len(flat)):
            flat[start:end].copy_(torch.frombuffer(bytearray(self.data[start * size : end * size]), dtype=self.dtype))
        if not target.is_contiguous():
            target.copy_(flat.view_as(target))


def stored_tensors(path: Path) -> dict[str, TensorInFile]:
    """The tensors of a verified file from `write_tensors`, without reading them. Raises OSError."""
    blob = open_blob(path)

    def bytes_at(span: range) -> LazyBytes:
        return LazyBytes(len(span), lambda size, offset: blob.read(size, span.start + offset))

    return {
        name: TensorInFile(bytes_at(entry.span), torch_dtype(entry), entry.shape)
        for name, entry in read_header(path).tensors.items()
    }


def file_pieces(
    tensors: Mapping[str, Vector], metadata: Mapping[str, str], lazy_dtype: torch.dtype = torch.float32
) -> Iterator[bytes | memoryview]:
    """The bytes of a file, of which the first piece is the header."""
    dtypes = {name: one.dtype if isinstance(one, torch.Tensor) else lazy_dtype for name, one in tensors.items()}
    aligned = sorted(tensors.items(), key=lambda item: -dtypes[item[0]].itemsize)
    entries = []
    for name, tensor in aligned:
        shape = tuple(tensor.shape) if isinstance(tensor, torch.Tensor) else (tensor.numel(),)
        entries.append((name, dtype_code(dtypes[name]), shape, tensor.numel() * dtypes[name].itemsize))
    yield encode_header(entries, metadata)
    for name, tensor in aligned:
        flat = tensor.detach().reshape(-1) if isinstance(tensor, torch.Tensor) else tensor
        for start, end in vectors.windows(flat.numel()):
            yield bytes_of(flat[start:end].to("cpu", dtypes[name]))


def lazy_file(
    tensors: Mapping[str, Vector], metadata: Mapping[str, str], read_values: Callable[[str, slice], bytes]
) -> LazyBytes:
    """The file that `write_tensors` would write. `read_values` returns a span of the flattened tensor with a name."""
    header = bytes(next(file_pieces(tensors, metadata)))
    entries = Header.parse(json.loads(header[LENGTH_BYTES:]), len(header)).tensors

    def read(size: int, offset: int) -> bytes:
        parts = [header[offset : offset + size]]
        for name, (_, _, span) in entries.items():
            if part := span[max(0, offset - span.start) : max(0, offset + size - span.start)]:
                first, end = ((at - span.start) * tensors[name].numel() // len(span) for at in (part.start, part.stop))
                parts.append(read_values(name, slice(first, end)))
        return b"".join(parts)

    return LazyBytes(len(header) + sum(len(entry.span) for entry in entries.values()), read)


def sha256(path: Path) -> str:
    """The SHA-256 of a file, in hex. Raises OSError."""
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while piece := file.read(1024 * 1024):
            digest.update(piece)
            operations.advance(len(piece), operations.READ)
    return digest.hexdigest()
