"""The object that holds the global state of one fragment: a safetensors file, whose vectors are fp32.

    {"__metadata__": {"fragment": "3", "version": "42", "tokens": "1200000", "digest": "9f86d0...", "roll": "[...]",
                      "course": "{...}", "credit": "{...}", "credit_check": "5feceb66"},
     "weights": ..., "buffer-0": ...}

Its digest covers the hash of each chunk of the vectors, and all metadata except the credit table. So it names the
object, and proves the chunk list that another peer sends. checkpoint/state_io.py converts it to and from tensors.
"""

import contextlib
import functools
import hashlib
import json
import re
import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from swarm.home.entries import UNREADABLE
from swarm.home.run_store import Schedule
from swarm.host import operations
from swarm.host.blobs import open_blob
from swarm.host.safetensors_header import TensorEntry, read_header
from swarm.store.chunks import CHUNK_BYTES, hash_named
lazy from swarm.network.wire.records import Tip

MAX_HEADER_BYTES = 64 * 1024
LARGE_FILE_BYTES = 1024 * 1024
DIGEST = re.compile("[0-9a-f]{64}")
MORE_CREDIT = "more-credit"
"""A tensor of bytes: the part of the credit table for which the header has no room"""


@dataclass(frozen=True)
class StoredState:
    """What the header of a file says about its state. Methods raise one of `UNREADABLE`."""

    path: Path
    fragment: int
    version: int
    tokens: int
    digest: str
    schedule: Schedule
    metadata: Mapping[str, str]
    spans: list[range]
    """The bytes of the weights and of each buffer in the file"""
    more_credit: range

    @classmethod
    def read(cls, path: Path) -> StoredState:
        tensors, metadata = read_header(path, MAX_HEADER_BYTES)
        fragment, version, tokens = (int(metadata[key]) for key in ("fragment", "version", "tokens"))
        if not (DIGEST.fullmatch(metadata["digest"]) and all(0 <= one < 2**63 for one in (fragment, version, tokens))):
            raise ValueError(f"{path.name} has no valid state metadata")
        amendments = json.loads(metadata.get("course", "{}")).get("amendments")
        schedule = Schedule.of(amendments[-1]["changes"] if amendments else {})
        num_buffers = sum(name.startswith("buffer-") for name in tensors)
        spans = [_vector_span(tensors[name]) for name in vector_names(num_buffers)]
        if max(tensor.span.stop for tensor in tensors.values()) != path.stat().st_size:
            raise ValueError(f"{path.name} does not have the size that its header says")
        more_credit = tensors[MORE_CREDIT].span if MORE_CREDIT in tensors else range(0)
        return cls(path, fragment, version, tokens, metadata["digest"], schedule, metadata, spans, more_credit)

    @property
    def tip(self) -> Tip:
        return Tip(version=self.version, tokens=self.tokens, digest=self.digest)

    @property
    def rank(self) -> tuple[int, int]:
        """The order of a fragment's states. One without the owner's last rollback has training that was discarded,
        however many tokens it has."""
        return self.schedule.rollback_number, self.tokens

    @property
    def sizes(self) -> list[int]:
        return [len(span) for span in self.spans]

    @property
    def credit(self) -> dict[str, int]:
        """The tokens of each contributor in the header's part of the table."""
        return {peer_id: int(count) for peer_id, count in json.loads(self.metadata.get("credit", "{}")).items()}

    def read_credit(self) -> tuple[str, bytes]:
        """Both parts of the credit table, as they were written."""
        page = self.metadata["credit"]
        rest = open_blob(self.path)[self.more_credit.start : self.more_credit.stop]
        if self.metadata.get("credit_check") not in (None, credit_check(page, rest)):
            raise ValueError("its credit table is damaged")
        return page, rest

    def verify(self, *, again: bool = False) -> None:
        """Compute the digest, and compare it. A peer with a mailbox looks at its checkpoint every few seconds, so a
        large file that has not been modified is read only once, unless it is asked for `again`."""
        stat = self.path.stat()
        if again or stat.st_size < LARGE_FILE_BYTES:
            found = _compute_digest(self.path)
        else:
            found = _known_digest(self.path, (stat.st_ino, stat.st_size, stat.st_mtime_ns))
        if found != self.digest:
            raise ValueError(f"{self.path.name} does not contain the expected state")


def is_intact(path: Path, digest: str, *, again: bool = False) -> bool:
    """Whether the file at `path` has the state with this digest. `again` is as in `StoredState.verify`."""
    with contextlib.suppress(*UNREADABLE):
        state = StoredState.read(path)
        state.verify(again=again)
        return state.digest == digest
    return False


def vector_names(num_buffers: int) -> list[str]:
    return ["weights", *(f"buffer-{index}" for index in range(num_buffers))]


def file_bytes(numel: int, num_buffers: int) -> int:
    """The most that a file takes whose vectors have `numel` values."""
    return 4 * numel * (1 + num_buffers) + MAX_HEADER_BYTES


def state_digest(fragment: int, version: int, tokens: int, content: bytes) -> str:
    """Compute a state's digest. `content` is the hashes of the chunks, followed by the canonical contributor history
    and control state."""
    return hashlib.sha256(b"swarm state\0" + struct.pack("<IQQ", fragment, version, tokens) + content).hexdigest()


def credit_check(page: str, rest: bytes) -> str:
    return f"{zlib.crc32(page.encode() + rest):08x}"


def _vector_span(tensor: TensorEntry) -> range:
    if tensor.dtype != "F32" or tensor.shape != ((tensor.span.stop - tensor.span.start) / 4,):
        raise ValueError("a tensor is not a vector in fp32")
    return tensor.span


def _compute_digest(path: Path) -> str:
    state = StoredState.read(path)
    history = state.metadata.get("roll", "")
    control = state.metadata.get("course", "")
    hash_of = hash_named(json.loads(control or "{}").get("chunk_hash", "sha256"))
    file = open_blob(path)
    hashes = bytearray()
    for span in state.spans:
        for start in span[::CHUNK_BYTES]:
            hashes += hash_of(file[start : min(start + CHUNK_BYTES, span.stop)])
            operations.advance(CHUNK_BYTES, operations.READ)
    try:
        return state_digest(state.fragment, state.version, state.tokens, bytes(hashes) + (history + control).encode())
    except struct.error:
        raise ValueError(f"{path.name} has no valid state metadata") from None


@functools.lru_cache(maxsize=1024)
def _known_digest(path: Path, stamp: tuple[int, int, int]) -> str:
    return _compute_digest(path)
