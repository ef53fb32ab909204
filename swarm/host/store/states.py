"""Reads and verifies the file of one fragment's state (train/storage/state_file.py) without loading its tensors."""

import functools
import hashlib
import json
import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from blake3 import blake3

from swarm.host import operations
from swarm.host.safetensors_header import TensorEntry, read_header

MAX_HEADER_BYTES = 64 * 1024
STATE_CHUNK_BYTES = 256 * 1024
LARGE_FILE_BYTES = 1024 * 1024


@dataclass(frozen=True)
class Schedule:
    """The fields of the owner's `Changes` (averaging/state/control.py) that say where a run ends."""

    number: int = 0
    total_tokens: int = 0
    """0 if the run has its first length"""
    is_stopped: bool = False
    rollback_number: int = 0
    has_added_text: bool = False

    @classmethod
    def of(cls, changes: Mapping[str, Any]) -> Schedule:
        return cls(
            number=int(changes.get("number", 0)),
            total_tokens=int(changes.get("total_tokens") or 0),
            is_stopped=bool(changes.get("is_stopped")),
            rollback_number=int(changes.get("rollback_number", 0)),
            has_added_text=bool(changes.get("added_text")),
        )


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

    @classmethod
    def read(cls, path: Path) -> StoredState:
        tensors, metadata = read_header(path, MAX_HEADER_BYTES)
        amendments = json.loads(metadata.get("course", "{}")).get("amendments")
        num_buffers = sum(name.startswith("buffer-") for name in tensors)
        names = ["weights", *(f"buffer-{index}" for index in range(num_buffers))]
        spans = [_span_of(tensors[name]) for name in names]
        if max(span.stop for span in spans) > path.stat().st_size:
            raise ValueError(f"{path.name} is truncated")
        return cls(
            path=path,
            fragment=int(metadata["fragment"]),
            version=int(metadata["version"]),
            tokens=int(metadata["tokens"]),
            digest=metadata["digest"],
            schedule=Schedule.of(amendments[-1]["changes"] if amendments else {}),
            metadata=metadata,
            spans=spans,
        )

    @property
    def credit(self) -> dict[str, int]:
        """The tokens of each contributor."""
        return {peer_id: int(count) for peer_id, count in json.loads(self.metadata.get("credit", "{}")).items()}

    def check_sha256(self, expected: str) -> None:
        if _hash_of(self.path, sha256) != expected:
            raise ValueError(f"{self.path.name} does not match its hash")

    def check_digest(self) -> None:
        if _hash_of(self.path, _compute_digest) != self.digest:
            raise ValueError(f"{self.path.name} does not contain the expected state")


def state_name(fragment: int) -> str:
    return f"fragment-{fragment:03d}.safetensors"


def sha256(path: Path) -> str:
    """The SHA-256 of a file, in hex. Raises OSError."""
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while piece := file.read(1024 * 1024):
            digest.update(piece)
            operations.advance(len(piece), operations.READ)
    return digest.hexdigest()


def chunk_digest(data: bytes | memoryview, algorithm: str) -> bytes:
    return blake3(data).digest() if algorithm == "blake3" else hashlib.sha256(data).digest()


def state_digest(fragment: int, version: int, tokens: int, content: bytes) -> str:
    """`content` is the digests of the chunks, followed by the canonical contributor history and control state."""
    return hashlib.sha256(b"swarm state\0" + struct.pack("<IQQ", fragment, version, tokens) + content).hexdigest()


def _span_of(tensor: TensorEntry) -> range:
    if tensor.dtype != "F32" or tensor.shape != ((tensor.span.stop - tensor.span.start) / 4,):
        raise ValueError("a tensor is not a vector in fp32")
    return tensor.span


def _compute_digest(path: Path) -> str:
    state = StoredState.read(path)
    history = state.metadata.get("roll", "")
    control = state.metadata.get("course", "")
    algorithm = json.loads(control or "{}").get("chunk_hash", "sha256")
    chunks = b"".join(chunk_digest(chunk, algorithm) for chunk in _chunks(state))
    try:
        return state_digest(state.fragment, state.version, state.tokens, chunks + (history + control).encode())
    except struct.error:
        raise ValueError(f"{path.name} has no valid state metadata") from None


def _chunks(state: StoredState) -> Iterator[bytes]:
    with open(state.path, "rb") as file:
        for span in state.spans:
            file.seek(span.start)
            for position in span[::STATE_CHUNK_BYTES]:
                yield file.read(min(STATE_CHUNK_BYTES, span.stop - position))
                operations.advance(STATE_CHUNK_BYTES, operations.READ)


def _hash_of(path: Path, compute: Callable[[Path], str]) -> str:
    """A peer with a mailbox looks at its checkpoint every few seconds, so a large file is read only once."""
    stat = path.stat()
    if stat.st_size < LARGE_FILE_BYTES:
        return compute(path)
    return _cached_hash(path, compute, (stat.st_ino, stat.st_size, stat.st_mtime_ns))


@functools.lru_cache(maxsize=1024)
def _cached_hash(path: Path, compute: Callable[[Path], str], stamp: tuple[int, int, int]) -> str:
    return compute(path)
