"""A fragment's global state at one version: weights and outer optimizer buffers, their digest, and the hashed chunks in
which other peers download them.

    digest = SHA-256(fragment | version | tokens | hash of each chunk of (weights, buffers...) | history | control)

where the history (contributor_history.py) and the control state (control.py) may be empty. A state never changes: an
outer step makes a new one. So a peer that serves an old version to others only has to keep a reference to it.
Its vectors are tensors, or are read from files (state_source.py).
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Protocol

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.contributor_history import ContributorHistory, canonical_history
from swarm.averaging.state.control import NO_CONTROL, ControlState
from swarm.averaging.state.credit import Credit
from swarm.averaging.state.state_source import UNNAMED_FILE, StateSource, StateVector
from swarm.averaging.state.vectors import Vector, bytes_of
from swarm.errors import HomeError
from swarm.host import operations
from swarm.host.blobs import temporary_blob
from swarm.network.wire.records import Tip
from swarm.store.chunks import CHUNK_BYTES, ChunkList, cut, hash_named
from swarm.store.state_file import state_digest

STATE_CHUNK_BYTES = CHUNK_BYTES
"""A simulator scales it with its model"""


@dataclass(frozen=True)
class GlobalState:
    fragment: int
    version: int
    tokens: int
    """The tokens that the whole swarm has trained, in all committed rounds of this fragment"""
    weights: Vector = field(repr=False)
    """A vector of fp32 on the CPU"""
    buffers: tuple[Vector, ...] = field(repr=False)
    """Vectors of fp32 on the CPU"""
    contributor_history: ContributorHistory = field(default=(), repr=False)
    """The recent contributors. There are none in `sync` runs, which do not need them"""
    credit: Credit = field(default_factory=dict, repr=False)
    """Who has trained how much of it; not part of the digest"""
    control: ControlState = field(default=NO_CONTROL, repr=False)

    @cached_property
    def chunk_hashes(self) -> bytes:
        for _ in self.hashing_pass():
            pass
        return self.chunk_hashes

    def hashing_pass(self) -> Iterator[tuple[int, int]]:
        """Compute `chunk_hashes`. Each window is yielded before it is read, so that the caller can read it too while it
        is in the cache."""
        hashes = [bytearray() for _ in self.vectors]
        chunk_values = STATE_CHUNK_BYTES // 4
        length = max(1, vectors.WINDOW_VALUES // chunk_values) * chunk_values
        for start in range(0, self.weights.numel(), length):
            end = min(start + length, self.weights.numel())
            yield start, end
            for vector, found in zip(self.vectors, hashes, strict=True):
                found += hash_chunks(bytes_of(vector[start:end]), self.control)
            operations.advance(4 * (end - start) * len(self.vectors), operations.READ)
        vars(self)["chunk_hashes"] = b"".join(hashes)

    @cached_property
    def digest(self) -> str:
        return digest_of(
            self.fragment, self.version, self.tokens, self.chunk_hashes, self.contributor_history, self.control
        )

    @property
    def num_chunks(self) -> int:
        return num_chunks(self.weights.numel(), len(self.buffers))

    @property
    def num_bytes(self) -> int:
        return self.weights.nbytes * (1 + len(self.buffers))

    @property
    def vectors(self) -> tuple[Vector, ...]:
        return self.weights, *self.buffers

    @property
    def source(self) -> StateSource | None:
        """The files from which the state is read, or None if it is in memory."""
        return self.weights.source if isinstance(self.weights, StateVector) else None

    @property
    def num_replayed_steps(self) -> int:
        """The outer steps that each read repeats."""
        return 0 if self.source is None else self.source.num_steps

    @property
    def has_damaged_files(self) -> bool:
        """Whether a read has found that."""
        return self.source is not None and self.source.has_changed

    @property
    def damaged_checkpoint(self) -> str | None:
        """The path of the checkpoint that the state reads, if it `has_damaged_files`. The damage may be in a result
        instead."""
        return self.source.file_name if self.source is not None and self.source.has_changed else None

    def mark_repaired(self) -> None:
        if self.source is not None:
            self.source.mark_repaired()

    def with_vectors(self, values: Sequence[Vector]) -> GlobalState:
        unchanged = self.contributor_history, self.credit, self.control  # `replace` would take as long as a window
        return GlobalState(self.fragment, self.version, self.tokens, values[0], tuple(values[1:]), *unchanged)

    def window(self, start: int, end: int) -> GlobalState:
        """This state with only the range [start, end) of each vector, as tensors."""
        return self.with_vectors([vector[start:end] for vector in self.vectors])

    def read_weights(self, start: int, end: int) -> torch.Tensor:
        """The weights [start, end) in fp32. The caller must not modify them."""
        return self.weights[start:end]

    def chunk(self, index: int) -> memoryview:
        """Bytes of one chunk. The chunks of the weights come first, then those of each buffer; none has parts of
        two."""
        per_tensor = _chunks_of(self.weights.numel())
        length = STATE_CHUNK_BYTES // 4
        start = index % per_tensor * length
        return bytes_of(self.vectors[index // per_tensor][start : start + length])


class Ranked(Protocol):
    """A state or a tip."""

    @property
    def tokens(self) -> int: ...

    @property
    def digest(self) -> str: ...


@dataclass(frozen=True)
class Manifest:
    """A state without its tensors. Its digest covers all other fields."""

    version: int
    tokens: int
    digest: str
    contributor_history: ContributorHistory = ()
    control: ControlState = NO_CONTROL

    @classmethod
    def of(cls, state: GlobalState) -> Manifest:
        return cls(state.version, state.tokens, state.digest, state.contributor_history, state.control)

    @property
    def tip(self) -> Tip:
        return Tip(version=self.version, digest=self.digest, tokens=self.tokens)


def outranks(tokens: int, digest: str, state: Ranked) -> bool:
    """Whether a tip with these tokens and this digest is preferred to `state`, if neither follows from the other. More
    tokens win, then the lower digest, since two halves of a split swarm can have trained exactly the same number."""
    return (-tokens, digest) < (-state.tokens, state.digest)


def initial_state(fragment: int, weights: torch.Tensor, num_buffers: int) -> GlobalState:
    """Version 0: before the first round."""
    return GlobalState(fragment, 0, 0, weights, tuple(torch.zeros_like(weights) for _ in range(num_buffers)))


def initial_state_from_parts(
    fragment: int, numel: int, parts: Iterable[tuple[int, torch.Tensor]], num_buffers: int, *, folder: Path | None
) -> GlobalState:
    """Version 0 from (offset, values) pairs in any order; the rest is zero. With a `folder`, the weights are in a
    temporary file there, which lives as long as the state needs it. Raises HomeError."""
    flat = ((start, values.detach().reshape(-1).to("cpu", torch.float32)) for start, values in parts)
    if folder is None:
        weights = torch.zeros(numel)
        for start, values in flat:
            weights[start : start + len(values)] = values
        return initial_state(fragment, weights, num_buffers)
    try:
        blob = temporary_blob(folder, 4 * numel, ((4 * start, bytes_of(values)) for start, values in flat))
    except OSError as error:
        advice = "free some disk space, or choose another folder: --home DIR"
        raise HomeError(f"cannot write the model's weights to {folder}", why=str(error), do=advice) from None
    return stored_state(fragment, [vectors.stored(blob, 0, numel), *[vectors.zeros(numel)] * num_buffers])


def stored_state(fragment: int, stored: Sequence[Vector], name: str = UNNAMED_FILE) -> GlobalState:
    """A state of version 0 that reads its weights and buffers from `stored`. Errors use the `name` of their file."""
    weights, *buffers = StateSource.of(stored, name).vectors(stored[0].numel(), len(stored))
    return GlobalState(fragment, 0, 0, weights, tuple(buffers))


def hash_chunks(data: memoryview, control: ControlState) -> bytes:
    hash_of = hash_named(control.chunk_hash)
    return b"".join(hash_of(data[at : at + STATE_CHUNK_BYTES]) for at in range(0, len(data), STATE_CHUNK_BYTES))


def chunk_list(numel: int, num_buffers: int, hashes: bytes, control: ControlState) -> ChunkList:
    """The chunks of a state whose vectors follow each other."""
    return ChunkList(cut([4 * numel] * (1 + num_buffers), STATE_CHUNK_BYTES), hashes, hash_named(control.chunk_hash))


def digest_of(
    fragment: int,
    version: int,
    tokens: int,
    chunk_hashes: bytes,
    history: ContributorHistory = (),
    control: ControlState = NO_CONTROL,
) -> str:
    contributors = canonical_history(history) if history else b""
    return state_digest(fragment, version, tokens, chunk_hashes + contributors + control.canonical())


def num_chunks(numel: int, num_buffers: int) -> int:
    return _chunks_of(numel) * (1 + num_buffers)


def in_chunks(num_bytes: int) -> float:
    """A size in units of chunks."""
    return num_bytes / STATE_CHUNK_BYTES


def _chunks_of(numel: int) -> int:
    return -(-numel * 4 // STATE_CHUNK_BYTES)
