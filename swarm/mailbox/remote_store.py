"""A mailbox as a remote store. It holds the objects of a private run in encrypted pieces, and cannot read them.

    piece = nonce (12 bytes) | AES-GCM(a chunk of a file, with the run id as associated data)

A piece is named by its hash. The nonce is a keyed hash of the chunk, so the same chunk always gives the same piece, and
the names of a file's pieces serve as its chunk list. snapshot.py has the signed index that lists the files.
"""

import asyncio
import errno
import hmac
from collections.abc import Mapping
from typing import Annotated

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pydantic import Field

from swarm.errors import BadMessage
from swarm.host import operations
from swarm.host.blobs import Blob
from swarm.mailbox.client import MailboxClient
from swarm.mailbox.server import PieceId
from swarm.mailbox.store import BLOCK_BYTES, MAX_PIECES, PIECE_BYTES, piece_id
from swarm.network.wire.records import Strict
from swarm.store.chunks import ChunkList, cut
from swarm.store.pull import InMemory, Pull, Target
from swarm.store.transfer import LARGE_BYTES, ChunkTransfer, Patience

_NONCE_BYTES, _TAG_BYTES = 12, 16
SEAL_BYTES = _NONCE_BYTES + _TAG_BYTES
PLAIN_PIECE_BYTES = PIECE_BYTES - SEAL_BYTES
MAILBOX = "mailbox"


class WrongRunKey(BadMessage):
    pass


class SealedFile(Strict):
    size: Annotated[int, Field(ge=0, le=MAX_PIECES * PLAIN_PIECE_BYTES)]
    pieces: Annotated[list[PieceId], Field(max_length=MAX_PIECES)]


class RunCipher:
    def __init__(self, key: bytes, run_id: str) -> None:
        self.run_id = run_id
        self._aes = AESGCM(key)
        self._nonce_key = hmac.digest(key, b"swarm mailbox nonce\0" + run_id.encode(), "sha256")

    def seal(self, content: bytes | memoryview) -> bytes:
        nonce = hmac.digest(self._nonce_key, content, "sha256")[:_NONCE_BYTES]
        return nonce + self._aes.encrypt(nonce, content, self.run_id.encode())

    def unseal(self, sealed: bytes) -> bytes:
        """Decrypt a piece. Raises WrongRunKey."""
        try:
            return self._aes.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], self.run_id.encode())
        except InvalidTag, ValueError:
            raise WrongRunKey("its content is damaged, or encrypted with another key") from None


class RemoteFiles:
    """The files in one run's box. On the network's event loop. Methods raise NetworkError and OSError."""

    def __init__(self, client: MailboxClient, cipher: RunCipher) -> None:
        self.client = client
        self.cipher = cipher
        self.generation = 0
        """The generation of the index that was read last"""

    async def read(self, file: SealedFile, patience: Patience) -> bytes:
        content = bytearray(file.size)
        await self.pull(file, InMemory([memoryview(content)]), patience)
        return bytes(content)

    async def pull(self, file: SealedFile, target: Target, patience: Patience) -> None:
        pull = _PiecePull(self, file)
        pull.waits_for_space = patience.is_long

        async def attempt() -> None:
            await self.client.reconnect(self.generation)
            await pull.attempt([MAILBOX], patience.on_progress)

        await pull.resume(target)
        await patience.repeat(attempt)

    async def push(self, blobs: Mapping[str, Blob]) -> dict[str, SealedFile]:
        """Upload those pieces of these files that the box lacks, and describe all files."""
        files = {}
        for name, blob in operations.each("encrypting for the mailbox", blobs.items(), "files"):
            files[name] = await asyncio.to_thread(self._describe, blob)
        push = _PiecePush(self, files, blobs)
        patience = Patience(is_large=push.num_bytes >= LARGE_BYTES)

        async def attempt() -> None:
            await self.client.reconnect(self.generation)
            operation.done = push.num_bytes - await push.begin()
            await push.attempt([MAILBOX], patience.on_progress)

        with operations.track("uploading to the mailbox", push.num_bytes, operations.TRANSFERRED) as operation:
            await patience.repeat(attempt)
        return files

    def _describe(self, blob: Blob) -> SealedFile:
        pieces = []
        for span in cut([len(blob)], PLAIN_PIECE_BYTES):
            pieces.append(piece_id(self.cipher.seal(blob[span.start : span.stop])))
            operations.advance()
        return SealedFile(size=len(blob), pieces=pieces)


class _PiecePull(Pull):
    def __init__(self, box: RemoteFiles, file: SealedFile) -> None:
        spans = cut([file.size], PLAIN_PIECE_BYTES)
        if len(spans) != len(file.pieces):
            raise BadMessage("a file in it does not have the size that its index says")
        hashes = bytes.fromhex("".join(file.pieces))
        super().__init__(ChunkList(spans, hashes, lambda data: bytes.fromhex(piece_id(box.cipher.seal(data)))))
        self._box = box
        self._pieces = file.pieces

    async def request(self, source: str, index: int) -> bytes:
        """Download and decrypt a piece, which the client has compared with its name."""
        data = self._box.cipher.unseal(await self._box.client.read(self._pieces[index]))
        if len(data) != len(self.chunks.spans[index]):
            raise BadMessage("a file in it does not have the size that its index says")
        return data


class _PiecePush(ChunkTransfer):
    def __init__(self, box: RemoteFiles, files: Mapping[str, SealedFile], blobs: Mapping[str, Blob]) -> None:
        self._box = box
        self._sources = {
            piece: (blobs[name], span)
            for name, file in files.items()
            for piece, span in zip(file.pieces, cut([file.size], PLAIN_PIECE_BYTES), strict=True)
        }
        self._pieces = list(self._sources)
        self.num_bytes = sum(len(span) for _, span in self._sources.values())
        super().__init__(len(self._pieces))

    async def begin(self) -> int:
        """Find what the box has already, and make room for the rest. Returns the bytes of that."""
        present = await self._box.client.claim(self._pieces)
        self.missing = {index for index, piece in enumerate(self._pieces) if piece not in present}
        sizes = [len(span) for piece, (_, span) in self._sources.items() if piece not in present]
        await self._box.client.begin(sum(max(size + SEAL_BYTES, BLOCK_BYTES) for size in sizes))
        return sum(sizes)

    async def request(self, source: str, index: int) -> bytes:
        blob, span = self._sources[self._pieces[index]]
        content = await asyncio.to_thread(lambda: blob[span.start : span.stop])
        sealed = self._box.cipher.seal(content)
        if piece_id(sealed) != self._pieces[index]:
            raise OSError(errno.EIO, "a file has changed during its upload")
        await self._box.client.write(sealed)
        return content

    async def keep(self, index: int, data: bytes) -> None:
        """Do nothing, since the mailbox has stored the piece."""
