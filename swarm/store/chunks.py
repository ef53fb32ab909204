"""The chunks of an object and their hashes. With this list, each chunk from any peer is verified as it arrives."""

import hashlib
import itertools
from collections.abc import Callable, Sequence

from blake3 import blake3

from swarm.host import operations
from swarm.host.blobs import Blob

CHUNK_BYTES = 256 * 1024
HASH_BYTES = 32

Hash = Callable[[bytes | memoryview], bytes]


def hash_blake3(data: bytes | memoryview) -> bytes:
    return blake3(data).digest()


def hash_named(name: str) -> Hash:
    """The hash function with this name. A state names its own, so that it can be verified without its run config."""
    return hash_blake3 if name == "blake3" else lambda data: hashlib.sha256(data).digest()


def cut(sizes: Sequence[int], chunk_bytes: int) -> list[range]:
    """The bytes of each chunk of an object whose parts have these sizes. No chunk has bytes of two parts."""
    parts = itertools.pairwise(itertools.accumulate(sizes, initial=0))
    return [range(at, min(at + chunk_bytes, end)) for start, end in parts for at in range(start, end, chunk_bytes)]


class ChunkList:
    """The byte ranges of an object's chunks, and their hashes.

    `hashes` follow each other. There may be more of them than `spans`, if only the first parts are wanted."""

    def __init__(self, spans: Sequence[range], hashes: bytes, hash_of: Hash = hash_blake3) -> None:
        self.spans = spans
        self.hashes = hashes
        self._hash_of = hash_of

    @classmethod
    def of(cls, blob: Blob) -> ChunkList:
        """Read and hash all chunks of an object. Raises OSError."""
        spans = cut([len(blob)], CHUNK_BYTES)
        hashes = bytearray()
        for span in spans:
            hashes += hash_blake3(blob[span.start : span.stop])
            operations.advance()
        return cls(spans, bytes(hashes))

    @property
    def size(self) -> int:
        return self.spans[-1].stop if self.spans else 0

    def fits(self, index: int, data: bytes) -> bool:
        """Whether `data` is the chunk with this index."""
        if len(data) != len(self.spans[index]):
            return False
        found = self._hash_of(data)
        return self.hashes.startswith(found, index * len(found))
