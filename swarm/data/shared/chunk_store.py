"""The chunks of a shared text that this machine has, in one folder.

    manifest.json   the list of chunks (manifest.py)
    DIGEST.added    a list of the chunks that the owner has added (additions.py)
    DIGEST.chunk    one chunk, compressed with zlib. Peers send these bytes as they are. In a stored run, it can be
                    a cleaned copy (cleaned_chunks.py): `CLEANED`, the owner's signature, and then the compressed rows
    DIGEST.original a held-out chunk whose place a cleaned copy has taken. It keeps this peer's curve, and is never sent

File names are digests, so no name from the network becomes a path. A chunk is checked when it arrives and whenever it
is read. A damaged one is deleted, and is then fetched again.
"""

import contextlib
import hashlib
import json
import os
import threading
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path

from swarm.data.base.sample import Sample
from swarm.data.shared.additions import TextAdditions
from swarm.data.shared.manifest import TextChunk, TextManifest, parse_list
from swarm.errors import BadMessage, ConfigError, DiskFull
from swarm.host.files import create_temporary, replace_path

MANIFEST_FILE, CHUNK_ENDING, ADDED_ENDING = "manifest.json", ".chunk", ".added"
ORIGINAL_ENDING = ".original"
COMPRESSION_LEVEL = 3
CLEANED, SIGNATURE_BYTES = b"cleaned:", 64


class ChunkStore:
    """The chunks of a shared text on this peer's disk. Safe from any thread."""

    def __init__(self, folder: Path, manifest: TextManifest) -> None:
        self.folder, self.manifest = folder, manifest
        self.additions, self.additions_digest = TextAdditions(), ""
        self.chunks: dict[str, TextChunk] = {}
        """The chunks by digest: those of the manifest, and then the added ones"""
        self._sizes: dict[str, int] = {}
        """The bytes on the disk of each digest, the most recently used last"""
        self._wanted: dict[str, Sequence[TextChunk]] = {}
        self._changed = threading.Condition()
        self._use(self.additions, "")

    @classmethod
    def open(cls, folder: Path, digest: str) -> ChunkStore | None:
        """Open the store in a folder. None if the folder has no manifest with this digest. Raises ConfigError for one
        that cannot be parsed."""
        content = _read_verified(folder / MANIFEST_FILE, digest)
        return None if content is None else cls(folder, parse_list(TextManifest, content))

    def read_additions(self, digest: str) -> bytes | None:
        """The list of additions with this digest, as it is sent; None if it is not here."""
        return _read_verified(self.folder / f"{digest}{ADDED_ENDING}", digest)

    def load_additions(self, digest: str) -> bool:
        """Use the list of additions with this digest. False: it is not here. Raises ConfigError."""
        content = self.read_additions(digest)
        if content is not None:
            self._use(parse_list(TextAdditions, content), digest)
        return content is not None

    def add_additions(self, content: bytes) -> str:
        """Keep and use a list of additions, and return its digest. Raises ConfigError and DiskFull."""
        digest, additions = hashlib.sha256(content).hexdigest(), parse_list(TextAdditions, content)
        write_private(self.folder / f"{digest}{ADDED_ENDING}", content)
        self._use(additions, digest)
        return digest

    def _use(self, additions: TextAdditions, digest: str) -> None:
        added = [chunk for part in additions.parts for chunk in part.text.train]
        chunks = {chunk.digest: chunk for chunk in [*self.manifest.chunks, *added]}
        with self._changed:
            new = chunks.keys() - self.chunks.keys()
            files = self.folder.glob(f"*{CHUNK_ENDING}")
            found = {path.stem: path.stat().st_size for path in files if path.stem in new}
            self._sizes = {key: size for key, size in (self._sizes | found).items() if key in chunks}
            self.chunks, self.additions, self.additions_digest = chunks, additions, digest
            self._changed.notify_all()

    @property
    def size(self) -> int:
        """Bytes of all chunks, here or not, before compression."""
        return sum(chunk.size for chunk in self.chunks.values())

    def has(self, chunk: TextChunk) -> bool:
        return chunk.digest in self._sizes

    def has_cleaned(self, chunk: TextChunk) -> bool:
        with contextlib.suppress(FileNotFoundError), self._path(chunk.digest).open("rb") as file:
            return file.read(len(CLEANED)) == CLEANED
        return False

    @property
    def held_out_chunks(self) -> list[TextChunk]:
        return [source.held_out for source in self.manifest.sources.values() if source.held_out is not None]

    @property
    def train_chunks(self) -> list[TextChunk]:
        held_out = self.held_out_chunks
        return [chunk for chunk in self.chunks.values() if chunk not in held_out]

    @property
    def num_present(self) -> int:
        return len(self._sizes)

    @property
    def is_complete(self) -> bool:
        return len(self._sizes) >= len(self.chunks)

    @property
    def disk_bytes(self) -> int:
        with self._changed:
            return sum(self._sizes.values())

    def compressed(self, chunk: TextChunk) -> bytes | None:
        """The chunk as it is sent; None if it is not here."""
        found = self._read(chunk)
        return None if found is None else found[0]

    def samples(self, chunk: TextChunk) -> list[Sample] | None:
        """The samples of a chunk. None if the chunk is not here. Raises ConfigError if the run's own chunk does not
        hold samples."""
        with self._changed:
            if chunk.digest in self._sizes:
                self._sizes[chunk.digest] = self._sizes.pop(chunk.digest)
        return self.peek(chunk)

    def peek(self, chunk: TextChunk) -> list[Sample] | None:
        """Like `samples`, but the chunk does not count as used."""
        found = self._read(chunk)
        return None if found is None else _decode_samples(found[1])

    def held_out(self, source: str) -> list[Sample] | None:
        """The held-out samples of a source; None if they are not here."""
        found = self.manifest.sources.get(source)
        if found is None or found.held_out is None:
            return []
        original = _read_verified(self._original_path(found.held_out), found.held_out.digest)
        return self.samples(found.held_out) if original is None else _decode_samples(original)

    @property
    def has_originals(self) -> bool:
        """Whether this peer holds out rows that newcomers do not get."""
        return any(self._original_path(chunk).exists() for chunk in self.held_out_chunks)

    def keep_original(self, chunk: TextChunk) -> None:
        """Set the rows of a held-out chunk aside, before a cleaned copy takes its place. Raises DiskFull."""
        if chunk in self.held_out_chunks and not self.has_cleaned(chunk) and (found := self._read(chunk)):
            write_private(self._original_path(chunk), found[1])

    def add(self, chunk: TextChunk, compressed: bytes) -> None:
        """Keep what a peer has sent. Raises BadMessage if it is not this chunk, and DiskFull. The caller checks the
        signature of a cleaned copy."""
        if _checked(chunk, compressed) is None:
            raise BadMessage("a chunk of the shared text does not match its digest")
        if compressed.startswith(CLEANED):
            self.keep_original(chunk)
        write_private(self._path(chunk.digest), compressed)
        with self._changed:
            self._sizes[chunk.digest] = len(compressed)
            self._changed.notify_all()

    def shrink(self, max_bytes: float) -> None:
        """Delete the least recently used chunks until the rest fits. Wanted chunks stay."""
        with self._changed:
            kept, excess = {chunk.digest for chunk in self.wanted()}, self.disk_bytes - max_bytes
            for digest in [digest for digest in self._sizes if digest not in kept]:
                if excess <= 0:
                    break
                excess -= self._sizes[digest]
                self._delete(digest)

    def want(self, source: str, chunks: Sequence[TextChunk]) -> None:
        """Have these chunks of a source, or of a part of it, fetched first, since training will read them next."""
        with self._changed:
            self._wanted[source] = chunks

    def wanted(self) -> list[TextChunk]:
        """The held-out chunks, and then those that training will read next."""
        with self._changed:
            return [*self.held_out_chunks, *(chunk for chunks in self._wanted.values() for chunk in chunks)]

    def wait_for_any(self, chunks: Iterable[TextChunk], *, timeout_s: float) -> bool:
        """Wait until one of these chunks is here. Returns False after the timeout."""
        digests = {chunk.digest for chunk in chunks}
        with self._changed:
            return self._changed.wait_for(lambda: not digests.isdisjoint(self._sizes), timeout_s)

    def _path(self, digest: str) -> Path:
        return self.folder / f"{digest}{CHUNK_ENDING}"

    def _original_path(self, chunk: TextChunk) -> Path:
        return self.folder / f"{chunk.digest}{ORIGINAL_ENDING}"

    def _read(self, chunk: TextChunk) -> tuple[bytes, bytes] | None:
        """(compressed, content)"""
        if not self.has(chunk):
            return None
        with contextlib.suppress(FileNotFoundError):
            compressed = self._path(chunk.digest).read_bytes()
            if (content := _checked(chunk, compressed)) is not None:
                return compressed, content
        with self._changed:
            self._delete(chunk.digest)
        return None

    def _delete(self, digest: str) -> None:
        self._sizes.pop(digest, None)
        self._path(digest).unlink(missing_ok=True)


def encode_sample(sample: Sample) -> bytes:
    """One line of a chunk."""
    return json.dumps(sample, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace") + b"\n"


def write_chunk(folder: Path, content: bytes) -> TextChunk:
    """Store a chunk under its hash. Raises DiskFull."""
    chunk = TextChunk(digest=hashlib.sha256(content).hexdigest(), size=len(content))
    write_private(folder / f"{chunk.digest}{CHUNK_ENDING}", zlib.compress(content, COMPRESSION_LEVEL))
    return chunk


def max_compressed_bytes(chunk: TextChunk) -> int:
    """The largest size of a chunk after compression. Text that cannot be compressed grows a little."""
    return chunk.size + chunk.size // 1000 + 64 + len(CLEANED) + SIGNATURE_BYTES


def split_cleaned(sent: bytes) -> tuple[bytes, bytes]:
    """(signature, compressed rows). The signature is empty unless this is a cleaned copy."""
    end = len(CLEANED) + SIGNATURE_BYTES
    return (sent[len(CLEANED) : end], sent[end:]) if sent.startswith(CLEANED) else (b"", sent)


def write_private(path: Path, content: bytes) -> None:
    """Write a file that only this user can read. It is not synced, since its digest shows damage. Raises DiskFull."""
    temporary = None
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor, temporary = create_temporary(path.parent)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
        replace_path(temporary, path)
    except OSError as error:
        if temporary is not None:
            temporary.unlink(missing_ok=True)
        raise no_room_for_text(path.parent, error) from None


def no_room_for_text(folder: Path, error: OSError) -> DiskFull:
    return DiskFull(
        f"the shared text cannot be written to {folder}",
        why=error.strerror or str(error),
        do="free up space there, or choose another folder with --home",
    )


def _read_verified(path: Path, digest: str) -> bytes | None:
    try:
        content = path.read_bytes()
    except OSError:
        return None
    return content if hashlib.sha256(content).hexdigest() == digest else None


def _checked(chunk: TextChunk, sent: bytes) -> bytes | None:
    """The content, if it has the chunk's digest. No more than the chunk's size is ever decompressed. A cleaned copy has
    only zlib's checksum."""
    signature, compressed = split_cleaned(sent)
    decompressor = zlib.decompressobj()
    try:
        content = decompressor.decompress(compressed, chunk.size + 1)
    except zlib.error:
        return None
    is_whole = decompressor.eof and not decompressor.unused_data
    is_right = signature or (len(content), hashlib.sha256(content).hexdigest()) == (chunk.size, chunk.digest)
    return content if is_whole and is_right else None


def _decode_samples(content: bytes) -> list[Sample]:
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        samples = [Sample(*json.loads(line)) for line in content.splitlines()]
        if all(isinstance(field, str) for sample in samples for field in sample):
            return samples
    raise ConfigError(
        "a chunk of this run's shared text does not hold samples",
        why="it was written by another program or version",
        do="update swarm, or ask the person who started the run to start it again",
    )
