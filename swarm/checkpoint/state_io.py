"""Converts between a global state and its object (store/state_file.py).

Reading maps the file, or leaves the vectors in it to be read by range. The digest is computed from what was read, and
compared, so that a flipped bit never gets into the swarm.
"""

import contextlib
import errno
import json
import os
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from swarm.averaging.state import contributor_history, credit, vectors
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.global_state import GlobalState, stored_state
from swarm.averaging.state.saved_states import SavedStates
from swarm.averaging.state.state_store import StateStore
from swarm.averaging.state.vectors import Vector, bytes_of
from swarm.checkpoint.tensor_file import file_pieces, lazy_file, write_tensors
from swarm.errors import HomeError
from swarm.home.entries import UNREADABLE
from swarm.host.blobs import Blob, open_blob
from swarm.host.files import TENSOR_BACKEND, replace_path, sync_folder
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.network.wire import records
from swarm.network.wire.records import Tip
from swarm.store.garbage import RunObjects
from swarm.store.models import StoredModel
from swarm.store.objects import partial_name, state_name
from swarm.store.pull import InFile
from swarm.store.state_file import (
    MAX_HEADER_BYTES,
    MORE_CREDIT,
    StoredState,
    credit_check,
    is_intact,
    vector_names,
)

LONG_CONTROL_BYTES = 12 * 1024
"""Beside a longer control state, as in a large swarm, the header has room for less of the credit table"""


def write_state(path: Path, state: GlobalState) -> None:
    """Write a state, the whole file or nothing, unless the file has it already. Raises HomeError."""
    source = state.source
    is_its_source = (
        source is not None and not (source.num_steps or source.has_changed) and source.file_name == str(path)
    )
    if not (path.exists() if is_its_source else is_intact(path, state.digest, again=True)):
        write_tensors(path, *_content(state))


def state_blob(state: GlobalState) -> Blob:
    """The file of a state that is not on the disk."""
    tensors, metadata = _content(state)
    return lazy_file(tensors, metadata, lambda name, span: bytes(bytes_of(tensors[name][span])))


def rebase(state: GlobalState, path: Path) -> None:
    """Let a state that reads from files read from this one, which has all of it. Raises one of `UNREADABLE`."""
    if state.source is not None:
        state.source.rebase(_open_vectors(StoredState.read(path)), str(path))


def read_state(stored: StoredState, *, numel: int, num_buffers: int, store: StateStore | None = None) -> GlobalState:
    """Read a state in the form that `store` holds; by default it is mapped. Raises one of `UNREADABLE`."""
    if stored.sizes != [4 * numel] * (1 + num_buffers):
        raise ValueError(f"{stored.path.name} belongs to another model")
    if store is not None and store.reads_by_range:
        weights, *buffers = stored_state(stored.fragment, _open_vectors(stored), str(stored.path)).vectors
    else:
        weights, *buffers = _map_vectors(stored)
    history = contributor_history.from_json(json.loads(stored.metadata.get("roll", "[]")))
    credited = credit.agreed_credit(_credit_tables(stored), history, stored.tokens)
    state = GlobalState(
        stored.fragment, stored.version, stored.tokens, weights, tuple(buffers), history, credited, read_control(stored)
    )
    if state.digest != stored.digest:
        raise ValueError(f"{stored.path.name} does not contain the expected state")
    return state


def read_control(stored: StoredState) -> ControlState:
    """Read the control state from a state's metadata. Raises one of `UNREADABLE`."""
    return records.parse(ControlState, json.loads(stored.metadata.get("course", "{}")))


class StateReader:
    """Loads the states of a stored model while store/models.py verifies them.

    `numels`: fragment -> length of its flat vector. `store` is that of a peer that trains them; without one, the size
    of the model decides."""

    def __init__(self, numels: Mapping[int, int], num_buffers: int, store: StateStore | None = None) -> None:
        self.numels = numels
        self._num_buffers = num_buffers
        self._store = store or StateStore.for_reading(numels)
        self._states: dict[str, GlobalState] = {}

    def read(self, stored: StoredState) -> GlobalState:
        """Read a stored state, once for each digest. Raises one of `UNREADABLE`."""
        if stored.digest not in self._states:
            numel = self.numels[stored.fragment]
            state = read_state(stored, numel=numel, num_buffers=self._num_buffers, store=self._store)
            self._states[stored.digest] = state
        return self._states[stored.digest]

    def states(self, model: StoredModel) -> list[GlobalState]:
        return list(map(self.read, model.states))


class SavedFiles(SavedStates):
    objects: RunObjects

    def tips(self, fragment: int) -> list[Tip]:
        states = [self._header(self.objects.path(digest)) for digest in sorted(self.objects.in_use())]
        return [state.tip for state in states if state is not None and state.fragment == fragment]

    def open(self, like: GlobalState, digest: str) -> GlobalState | None:
        stored = self._header(self.objects.path(digest)) if digest in self.objects.in_use() else None
        if stored is not None and (stored.fragment, stored.digest) == (like.fragment, digest):
            with contextlib.suppress(*UNREADABLE):
                shape = {"numel": like.weights.numel(), "num_buffers": len(like.buffers)}
                return read_state(stored, store=StateStore(FILE_RETENTION), **shape)
        return None

    def save(self, state: GlobalState) -> GlobalState:
        if saved := self.open(state, state.digest):
            return saved
        if not self.objects.spool.has_room(state.num_bytes):
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        self._write(state)
        if saved := self.open(state, state.digest):
            return saved
        raise OSError(errno.EIO, "the file is damaged")

    def file_for(self, digest: str) -> InFile:
        if (stored := self._header(self.objects.path(digest))) is not None:
            return InFile(self.objects.spool, state_name(digest), stored.spans[0].start)
        return InFile(self.objects.spool, partial_name(digest), MAX_HEADER_BYTES)

    def complete(self, file: InFile, state: GlobalState) -> None:
        path = self.objects.path(state.digest)
        if file.name == path.name:
            sync_folder(path)
            self._write(state)  # if the damage was in its header
        else:
            _add_header(path.with_name(file.name), state)
            replace_path(path.with_name(file.name), path)
            sync_folder(path.parent)
        rebase(state, path)

    def _write(self, state: GlobalState) -> None:
        try:
            write_state(self.objects.path(state.digest), state)
        except HomeError as error:
            raise OSError(errno.EIO, error.summary) from None

    def _header(self, path: Path) -> StoredState | None:
        with contextlib.suppress(*UNREADABLE):
            return StoredState.read(path)
        return None


def _add_header(path: Path, state: GlobalState) -> None:
    """Finish a file that has the state's vectors after `MAX_HEADER_BYTES`."""
    tensors, metadata = _content(state)
    header = bytes(next(file_pieces(tensors, metadata)))[8:].ljust(MAX_HEADER_BYTES - 8)
    with path.open("r+b") as file:
        file.truncate(MAX_HEADER_BYTES + state.num_bytes)
        file.write(len(header).to_bytes(8, "little") + header)
        if MORE_CREDIT in tensors:
            file.seek(0, os.SEEK_END)
            file.write(bytes_of(tensors[MORE_CREDIT][:]))
        file.flush()
        os.fsync(file.fileno())


def _content(state: GlobalState) -> tuple[dict[str, Vector], dict[str, str]]:
    tensors = dict(zip(vector_names(len(state.buffers)), state.vectors, strict=True))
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
        said["credit_check"] = credit_check(said["credit"], rest)
        if rest:
            tensors[MORE_CREDIT] = torch.frombuffer(bytearray(rest), dtype=torch.uint8)
    if control:
        said["course"] = control.decode()
    return tensors, said


def _open_vectors(stored: StoredState) -> list[Vector]:
    """The file may be deleted while they live."""
    blob = open_blob(stored.path)
    return [vectors.stored(blob, span.start, len(span) // 4) for span in stored.spans]


def _map_vectors(stored: StoredState) -> list[Vector]:
    try:
        with safe_open(stored.path, "pt", backend=TENSOR_BACKEND) as file:
            return [file.get_tensor(name) for name in vector_names(len(stored.spans) - 1)]
    except SafetensorError as error:
        raise ValueError(f"{stored.path.name} is malformed: {error}") from None


def _credit_tables(stored: StoredState) -> list[credit.Credit]:
    """The table in a file, if it has a valid one. The state is as good without it."""
    with contextlib.suppress(*UNREADABLE):
        page, rest = stored.read_credit()
        return [credit.parse_credit(json.loads(page), rest)]
    return []
