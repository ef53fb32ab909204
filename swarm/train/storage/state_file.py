"""The global state of one fragment in one safetensors file, wherever a peer stores it. All tensors are fp32.

    {"__metadata__": {"fragment": "3", "version": "42", "tokens": "1200000", "digest": "9f86d0...", "roll": "[...]",
                   "credit": "{...}", "course": "{...}"},
     "weights": ..., "buffer-0": ...}

Writing goes window by window, so that it needs no memory. Reading maps the file, or leaves the vectors in it to be read
by range. The digest is computed from what was read, and compared.
"""

import contextlib
import hashlib
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import SafetensorError, safe_open

from swarm.averaging.state import contributor_history, credit, vectors
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.global_state import GlobalState, stored_state
from swarm.averaging.state.state_store import StateStore
from swarm.averaging.state.vectors import LazyVector, Vector, bytes_of
from swarm.errors import BadMessage, StateError
from swarm.host import operations
from swarm.host.blobs import LazyBytes, open_blob
from swarm.host.files import TENSOR_BACKEND, atomic_write, replace_path
from swarm.host.hardware.write_budget import ALL_WRITES
from swarm.host.safetensors_header import dtype_code, encode_header, read_header
from swarm.host.store.states import MAX_HEADER_BYTES, StoredState
from swarm.host.store.states import sha256 as sha256
from swarm.model.weights.stored_tensor import torch_dtype
from swarm.network.wire import records
from swarm.network.wire.records import Tip

LONG_CONTROL_BYTES = 12 * 1024
"""Beside a longer control state, as in a large swarm, the header has room for less of the credit table"""
MORE_CREDIT = "more-credit"
"""a tensor of bytes: the part of the credit table for which the header has no room"""


def file_bytes(numel: int, num_buffers: int) -> int:
    """The most that a file takes whose vectors have `numel` values."""
    return 4 * numel * (1 + num_buffers) + MAX_HEADER_BYTES


def write_state(path: Path, state: GlobalState) -> str:
    """Write a state, the whole file or nothing, and return the SHA-256 of the file. If the state is in a file already,
    that gets a hard link instead. Raises HomeError."""
    temporary = path.with_name(f".{path.name}.tmp")
    with contextlib.suppress(OSError, StateError):  # the file is gone, or the file system has no hard links
        if (saved := saved_file(state)) and read_tip(saved[0])[1].digest == state.digest:
            os.link(saved[0], temporary)
            replace_path(temporary, path)
            return saved[1]
    return write_tensors(path, *_content(state))


def saved_file(state: GlobalState) -> tuple[Path, str] | None:
    """The path and the SHA-256 of a file to which another one can link, if the state is in files."""
    source = state.source
    return None if source is None or source.has_changed else source.saved.get(state.digest)


def complete_state(path: Path, state: GlobalState) -> None:
    """Finish a file that has the state's vectors after `MAX_HEADER_BYTES`. Raises OSError."""
    tensors, metadata = _content(state)
    header = bytes(next(_pieces(tensors, metadata, torch.float32)))[8:].ljust(MAX_HEADER_BYTES - 8)
    with path.open("r+b") as file:
        file.truncate(MAX_HEADER_BYTES + state.num_bytes)
        file.write(len(header).to_bytes(8, "little") + header)
        if MORE_CREDIT in tensors:
            file.seek(0, os.SEEK_END)
            file.write(bytes_of(tensors[MORE_CREDIT][:]))
        file.flush()
        os.fsync(file.fileno())
    if state.source is not None:
        note_file(state, path, sha256(path))


def note_file(state: GlobalState, path: Path, file_hash: str) -> None:
    """Record that this file has the state, for `saved_file`."""
    if state.source is not None:
        state.source.saved[state.digest] = path, file_hash


def rebase(state: GlobalState, path: Path) -> None:
    """Let a state that reads from files read from this one, which has all of it. Raises one of `UNREADABLE`."""
    if state.source is not None:
        state.source.rebase(open_vectors(path), str(path))


def _content(state: GlobalState) -> tuple[dict[str, Vector], dict[str, str]]:
    tensors = {"weights": state.weights, **{f"buffer-{i}": buffer for i, buffer in enumerate(state.buffers)}}
    said = {
        "fragment": f"{state.fragment}",
        "version": f"{state.version}",
        "tokens": f"{state.tokens}",
        "digest": state.digest,
    }
    if state.contributor_history:
        said["roll"] = contributor_history.canonical_history(state.contributor_history).decode()
    control = state.control.canonical()
    if state.credit:
        is_crowded = len(control) > LONG_CONTROL_BYTES
        page, rest = credit.split_credit(state.credit, credit.MAX_LISTED // (4 if is_crowded else 1))
        said["credit"] = json.dumps(page, separators=(",", ":"))
        if rest:
            tensors[MORE_CREDIT] = torch.frombuffer(bytearray(rest), dtype=torch.uint8)
    if control:
        said["course"] = control.decode()
    return tensors, said


def write_tensors(
    path: Path, tensors: Mapping[str, Vector], metadata: Mapping[str, str], *, lazy_dtype: torch.dtype = torch.float32
) -> str:
    """Write tensors of any device as in `write_state`, and lazy vectors in `lazy_dtype`. Unlike safetensors' own
    writer, this copies only a window to main memory at a time."""
    digest = hashlib.sha256()

    def hashed() -> Iterator[bytes | memoryview]:
        for piece in _pieces(tensors, metadata, lazy_dtype):
            digest.update(piece)
            ALL_WRITES.record(memoryview(piece).nbytes)
            yield piece
            operations.advance(memoryview(piece).nbytes, operations.WRITTEN)

    atomic_write(path, hashed())
    return digest.hexdigest()


class StoredTensor(NamedTuple):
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


def stored_tensors(path: Path) -> dict[str, StoredTensor]:
    """The tensors of a verified file from `write_tensors`, without reading them. Raises OSError."""
    blob = open_blob(path)

    def bytes_at(span: range) -> LazyBytes:
        return LazyBytes(len(span), lambda size, offset: blob.read(size, span.start + offset))

    return {
        name: StoredTensor(bytes_at(entry.span), torch_dtype(entry), entry.shape)
        for name, entry in read_header(path).tensors.items()
    }


def open_vectors(path: Path) -> list[LazyVector]:
    """The weights and buffers in a state's file, which may be deleted while they live. Raises one of `UNREADABLE`."""
    blob = open_blob(path)
    return [vectors.stored(blob, span.start, len(span) // 4) for span in StoredState.read(path).spans]


def read_state(
    path: Path, *, fragment: int, tip: Tip, numel: int, num_buffers: int, store: StateStore | None = None
) -> GlobalState:
    """Read a state in the form that `store` holds; by default it is mapped. Raises StateError where it is not the one
    with this tip or has another shape, and OSError."""
    by_range = store is not None and store.reads_by_range
    if not path.is_file():
        raise FileNotFoundError(f"there is no {path.name}")
    malformed = SafetensorError, OverflowError, MemoryError, ValueError, KeyError, TypeError, RecursionError, BadMessage
    with (
        contextlib.suppress(*malformed),
        safe_open(path, "pt", backend="pread" if by_range else TENSOR_BACKEND) as file,
    ):
        names = ["weights", *(f"buffer-{i}" for i in range(num_buffers))]
        if all(one.get_dtype() == "F32" and one.get_shape() == [numel] for one in map(file.get_slice, names)):
            if by_range:
                weights, *buffers = stored_state(fragment, open_vectors(path)[: len(names)], str(path)).vectors
            else:
                weights, *buffers = map(file.get_tensor, names)
            said = file.metadata() or {}
            found = file.keys()
            rest = file.get_tensor(MORE_CREDIT).flatten().view(torch.uint8) if MORE_CREDIT in found else None
            listed = contributor_history.from_json(json.loads(said.get("roll", "[]")))
            credited = credit.agreed_credit(_credit_tables(said.get("credit"), rest), listed, tip.tokens)
            control = records.parse(ControlState, json.loads(said.get("course", "{}")))
            state = GlobalState(fragment, tip.version, tip.tokens, weights, tuple(buffers), listed, credited, control)
            if state.digest == tip.digest:
                return state
    raise StateError(f"{path.name} does not contain the expected state")


def _credit_tables(said: str | None, rest: torch.Tensor | None) -> list[credit.Credit]:
    """The table in a file, if it has a valid one. The state is as good without it."""
    with contextlib.suppress(ValueError, RecursionError, BadMessage):
        more = b"" if rest is None else rest.numpy().tobytes()
        return [credit.parse_credit(json.loads(said), more)] if said is not None else []
    return []


def read_tip(path: Path) -> tuple[int, Tip]:
    """The fragment and tip that a file says it has. Reads only its first bytes. Raises StateError, OSError."""
    with _metadata(path) as said:
        tip = {"version": int(said["version"]), "tokens": int(said["tokens"]), "digest": said["digest"]}
        return int(said["fragment"]), records.parse(Tip, tip)


def read_control(path: Path) -> ControlState:
    """The control state that a file says its state has. Raises like `read_tip`."""
    with _metadata(path) as said:
        return records.parse(ControlState, json.loads(said.get("course", "{}")))


@contextlib.contextmanager
def _metadata(path: Path) -> Iterator[dict[str, str]]:
    try:
        yield read_header(path, MAX_HEADER_BYTES).metadata
    except ValueError, KeyError, TypeError, RecursionError, BadMessage:
        raise StateError(f"{path.name} has no valid state metadata") from None


def _pieces(
    tensors: Mapping[str, Vector], metadata: Mapping[str, str], lazy_dtype: torch.dtype
) -> Iterator[bytes | memoryview]:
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


def free_bytes(folder: Path) -> int:
    """Free bytes of the disk that a folder is on, for this user."""
    return shutil.disk_usage(folder).free
