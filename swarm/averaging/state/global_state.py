"""A fragment's global state at one version: weights and outer optimizer buffers, their digest, and the hashed chunks in
which other peers download them.

    digest = SHA-256(fragment | version | tokens | hash of each chunk of (weights, buffers...) | history | control)

where the history (contributor_history.py) and the control state (control.py) may be empty. A state never changes: an
outer step makes a new one. So a peer that serves an old version to others only has to keep a reference to it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Protocol

import torch

from swarm.averaging.state.contributor_history import ContributorHistory, canonical_history
from swarm.averaging.state.control import NO_CONTROL, ControlState
from swarm.averaging.state.credit import Credit
from swarm.host.store.states import STATE_CHUNK_BYTES, chunk_digest, state_digest
from swarm.network.wire.records import Tip

HASH_BYTES = 32


@dataclass(frozen=True)
class GlobalState:
    fragment: int
    version: int
    tokens: int
    """that the whole swarm has trained, in all committed rounds of this fragment"""
    weights: torch.Tensor = field(repr=False)
    """fp32 [numel], CPU"""
    buffers: tuple[torch.Tensor, ...] = field(repr=False)
    """fp32 [numel] each, CPU"""
    contributor_history: ContributorHistory = field(default=(), repr=False)
    """recent contributors; empty in `sync` runs, which do not need them"""
    credit: Credit = field(default_factory=dict, repr=False)
    """who has trained how much of it; not part of the digest"""
    control: ControlState = field(default=NO_CONTROL, repr=False)

    @cached_property
    def chunk_hashes(self) -> bytes:
        return b"".join(hash_chunk(self.chunk(index), self.control) for index in range(self.num_chunks))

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

    def read_weights(self, start: int, end: int) -> torch.Tensor:
        """The weights [start, end) in fp32. The caller must not modify them."""
        return self.weights[start:end]

    def chunk(self, index: int) -> memoryview:
        """Bytes of one chunk. The chunks of the weights come first, then those of each buffer; none has parts of
        two."""
        per_tensor = _chunks_of(self.weights.numel())
        tensor = (self.weights, *self.buffers)[index // per_tensor]
        start = index % per_tensor * STATE_CHUNK_BYTES
        return tensor.numpy().data.cast("B")[start : start + STATE_CHUNK_BYTES]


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


def hash_chunk(data: bytes | memoryview, control: ControlState) -> bytes:
    """The state names its hash function, so a stored one can be verified without its run config."""
    return chunk_digest(data, control.chunk_hash)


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


def chunk_length(numel: int, index: int) -> int:
    """Bytes of chunk `index` of a state whose tensors have `numel` values."""
    start = index % _chunks_of(numel) * STATE_CHUNK_BYTES
    return min(STATE_CHUNK_BYTES, numel * 4 - start)


def in_chunks(num_bytes: int) -> float:
    """A size in units of chunks."""
    return num_bytes / STATE_CHUNK_BYTES


def chunk_offset(numel: int, index: int) -> int:
    """Where chunk `index` begins if a state's tensors follow each other."""
    tensor, place = divmod(index, _chunks_of(numel))
    return tensor * numel * 4 + place * STATE_CHUNK_BYTES


def _chunks_of(numel: int) -> int:
    return -(-numel * 4 // STATE_CHUNK_BYTES)
