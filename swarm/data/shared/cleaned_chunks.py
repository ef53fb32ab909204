"""Keeps access tokens and hidden text in the shared text of a stored run from newcomers.

That text was made when fewer tokens were recognized, and its digests cannot change. So nobody sends a chunk that has
one. The owner's peer sends a signed copy without those rows instead, which the others keep and pass on in its place.
Only the owner's files show what was hidden, so members also exchange their originals for the copies without that.
"""

import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from swarm.config import RunConfig
from swarm.config.data import HIDDEN_TEXT
from swarm.data.base.sample import Sample
from swarm.data.files.credentials import ALL_FORMS, MORE_TOKENS, without_tokens
from swarm.data.shared.chunk_store import (
    ADDED_ENDING,
    CHUNK_ENDING,
    CLEANED,
    COMPRESSION_LEVEL,
    ChunkStore,
    encode_sample,
    split_cleaned,
)
from swarm.data.shared.manifest import TextChunk, file_sources
from swarm.network.wire.keys import Keypair, verify


class ChunkCleaner:
    """Safe from any thread. `keypair`: this peer's."""

    def __init__(self, run: RunConfig, keypair: Keypair) -> None:
        self._run_id = run.run_id
        self._text_digest = run.text_digest
        self._owner = run.access.owner if run.access is not None else None
        self._keypair = keypair
        marks = {mark for source in file_sources(run).values() for mark in source.ignored_marks}
        self._may_have_tokens = MORE_TOKENS in marks
        self.may_have_hidden_text = HIDDEN_TEXT in marks
        self._has_token: dict[str, bool] = {}

    @property
    def is_owner(self) -> bool:
        return self._keypair.peer_id == self._owner

    def has_token(self, store: ChunkStore, chunk: TextChunk) -> bool:
        """Whether this peer's copy of a chunk must not be sent."""
        if self._may_have_tokens and chunk.digest not in self._has_token and (samples := store.peek(chunk)):
            self._has_token[chunk.digest] = any(map(ALL_FORMS.occur_in_sample, samples))
        return self._has_token.get(chunk.digest, False)

    def sendable(self, store: ChunkStore, chunk: TextChunk) -> bytes | None:
        """What this peer may send for a chunk, if anything."""
        if not self.has_token(store, chunk):
            return store.compressed(chunk)
        samples = store.peek(chunk) if self.is_owner else None
        return None if samples is None else self.cleaned(chunk, samples)

    def cleaned(self, chunk: TextChunk, samples: Iterable[Sample]) -> bytes:
        """The owner's signed copy of a chunk with only these samples, and without their tokens."""
        kept = (sample for sample in map(without_tokens, samples) if sample.text)
        compressed = zlib.compress(b"".join(map(encode_sample, kept)), COMPRESSION_LEVEL)
        return CLEANED + self._keypair.sign(self._signed(chunk.digest, compressed)) + compressed

    def replacements(self, folder: Path) -> Iterator[tuple[str, bytes | None]]:
        """The name of each file of the text that must not be sent, and what may be sent in its place."""
        store = ChunkStore.open(folder, self._text_digest) if self._may_have_tokens else None
        if store is None:
            return
        if lists := list(folder.glob(f"*{ADDED_ENDING}")):  # each contains the earlier ones
            store.load_additions(max(lists, key=lambda path: path.stat().st_size).stem)
        for chunk in store.chunks.values():
            if self.has_token(store, chunk):
                yield chunk.digest + CHUNK_ENDING, self.sendable(store, chunk)

    def is_forged(self, chunk: TextChunk, sent: bytes) -> bool:
        """Whether this is a cleaned copy that the run's owner has not signed."""
        return sent.startswith(CLEANED) and not self._is_signed(chunk.digest, sent)

    def is_signed_copy(self, file: Path) -> bool:
        """Whether the file of a chunk is a cleaned copy, and not only the beginning of one."""
        return file.exists() and self._is_signed(file.stem, file.read_bytes())

    def _is_signed(self, digest: str, sent: bytes) -> bool:
        signature, compressed = split_cleaned(sent)
        return bool(signature and self._owner and verify(self._owner, self._signed(digest, compressed), signature))

    def _signed(self, digest: str, compressed: bytes) -> bytes:
        return f"swarm cleaned chunk\0{self._run_id}\0{digest}\0".encode() + compressed
