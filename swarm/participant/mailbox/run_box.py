"""The box of one run in a mailbox, as a member sees it: a verified snapshot, and files that are read and written."""

import asyncio
import errno
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from swarm.errors import BadMessage, PeerRefused
from swarm.host import operations
from swarm.host.files import replace_path, sync_folder
from swarm.host.partial_file import PartialFile, even_chunks, remove_other_files
from swarm.network.access.membership import Membership
from swarm.network.chunk_transfer import LARGE_BYTES, ChunkTransfer, FileDownload, Patience
from swarm.network.mailbox.client import MailboxClient
from swarm.network.mailbox.store import BLOCK_BYTES, MAX_INDEX_BYTES, MAX_PIECES, piece_id
from swarm.network.wire.keys import Keypair
from swarm.participant.mailbox.snapshot import (
    MAX_SNAPSHOT_FILES,
    PLAIN_PIECE_BYTES,
    SEAL_BYTES,
    RunCipher,
    RunSnapshot,
    SnapshotFile,
    WrongRunKey,
)
from swarm.train.storage import state_file

MAILBOX = "mailbox"


class RunBox:
    """On the network's event loop. Methods raise NetworkError, and OSError for local files."""

    def __init__(self, client: MailboxClient, cipher: RunCipher, keypair: Keypair, members: Membership) -> None:
        self._client, self._cipher, self._keypair, self._members = client, cipher, keypair, members
        self.generation, self._index = 0, b""
        self.snapshot: RunSnapshot | None = None
        """None if the box is empty, or if its content is not valid"""
        self.rejection = ""
        """why its content is not valid"""
        self.members: dict[str, str] = {}
        """see `OpenedBox`"""

    async def refresh(self) -> None:
        opened = await self._client.open(self.generation)
        self.members = opened.members
        if opened.generation != self.generation:
            self.generation, self._index = opened.generation, opened.index
        elif self.snapshot is not None and self._is_signer_admitted():
            return
        self.snapshot, self.rejection = None, ""
        try:
            self.snapshot = self._cipher.unseal_index(self._index, self._members) if self.generation else None
        except BadMessage as error:
            if isinstance(error, WrongRunKey) and self._keypair.peer_id != self._members.owner:
                raise  # this peer's key may be the wrong one, so it must not replace the content
            self.rejection = error.summary

    def _is_signer_admitted(self) -> bool:
        assert self.snapshot is not None
        return not self._members.admit(self.snapshot.signer, self.snapshot.ticket)

    async def download(self, files: Mapping[Path, SnapshotFile], folder: Path) -> None:
        """The files appear at their paths once all are complete and verified. Their chunks are in `folder`, where the
        next call continues, and which the caller deletes. Also raises DiskFull."""
        described = {file.sha256: file for file in files.values()}
        remove_other_files(folder, described)
        transfer = _PieceDownload(self._client, self._cipher, described, folder)
        patience = Patience(is_large=transfer.num_bytes >= LARGE_BYTES)

        async def attempt() -> None:
            await self._client.reconnect(self.generation)
            await transfer.attempt([MAILBOX], patience.on_progress)

        with operations.track("downloading from the mailbox", transfer.num_bytes, operations.TRANSFERRED):
            await transfer.resume()
            await patience.repeat(attempt)
            for path, file in files.items():
                await asyncio.to_thread(_place, transfer.files[file.sha256], path)

    async def upload(self, paths: Mapping[str, Path]) -> dict[str, SnapshotFile]:
        """Upload those pieces of these files that the box lacks, and describe all files."""
        stored = {file.sha256: file for file in self.snapshot.files.values()} if self.snapshot is not None else {}
        num_bytes = sum(path.stat().st_size for path in paths.values())
        if num_bytes > MAX_PIECES * PLAIN_PIECE_BYTES:
            raise too_large_for_mailbox()
        with operations.track("encrypting for the mailbox", len(paths), "files"):
            files = {name: await asyncio.to_thread(self._describe, path, stored) for name, path in paths.items()}
        pieces = {
            piece: _Piece(piece, paths[name], number * PLAIN_PIECE_BYTES, size)
            for name, file in files.items()
            if file.sha256 not in stored
            for number, (piece, size) in enumerate(zip(file.pieces, _piece_sizes(file), strict=True))
        }
        transfer = _PieceUpload(self._client, self._cipher, list(pieces.values()))
        patience = Patience(is_large=num_bytes >= LARGE_BYTES)
        total = sum(piece.size for piece in pieces.values())

        async def attempt() -> None:
            await self._client.reconnect(self.generation)
            operation.done = total - await transfer.begin()
            await transfer.attempt([MAILBOX], patience.on_progress)

        with operations.track("uploading to the mailbox", total, operations.TRANSFERRED) as operation:
            await patience.repeat(attempt)
        return files

    def _describe(self, path: Path, stored: Mapping[str, SnapshotFile]) -> SnapshotFile:
        sha256 = state_file.sha256(path)
        operations.advance(1, "files")
        if sha256 in stored:
            return stored[sha256]
        pieces = []
        with open(path, "rb") as stream:
            while content := stream.read(PLAIN_PIECE_BYTES):
                pieces.append(piece_id(self._cipher.seal(content)))
                operations.advance()
            return SnapshotFile(size=stream.tell(), sha256=sha256, pieces=pieces)

    async def commit(self, snapshot: RunSnapshot) -> bool:
        """Replace the snapshot after `upload`. False: another member has replaced it since the last `refresh`."""
        pieces = {piece for file in snapshot.files.values() for piece in file.pieces}
        index = self._cipher.seal_index(snapshot, self._keypair)
        if len(index) > MAX_INDEX_BYTES or len(pieces) > MAX_PIECES:
            raise too_large_for_mailbox()
        return await self._client.commit(after=self.generation, pieces=pieces, index=index)


class _PieceDownload(FileDownload):
    def __init__(
        self, client: MailboxClient, cipher: RunCipher, described: Mapping[str, SnapshotFile], folder: Path
    ) -> None:
        """`described`: by SHA-256."""
        if any(len(file.pieces) != -(-file.size // PLAIN_PIECE_BYTES) for file in described.values()):
            raise BadMessage("a file in it does not have the size that its index says")
        self._client = client
        self._cipher = cipher
        self._described = described
        self.files = {key: PartialFile(folder, key, _piece_sizes(file)) for key, file in described.items()}
        super().__init__(list(self.files.values()))

    async def request_part(self, source: str, file: PartialFile, part: int) -> bytes:
        return self._cipher.unseal(await self._client.read(self._described[file.key].pieces[part]))


class _Piece(NamedTuple):
    id: str
    path: Path
    offset: int
    size: int

    def read(self) -> bytes:
        with open(self.path, "rb") as stream:
            stream.seek(self.offset)
            return stream.read(self.size)


class _PieceUpload(ChunkTransfer):
    def __init__(self, client: MailboxClient, cipher: RunCipher, pieces: Sequence[_Piece]) -> None:
        super().__init__(len(pieces))
        self._client = client
        self._cipher = cipher
        self._pieces = pieces

    async def begin(self) -> int:
        """Find what an earlier attempt has left, and make room for the rest. Returns the bytes of that."""
        present = await self._client.claim([piece.id for piece in self._pieces])
        self.missing = {index for index, piece in enumerate(self._pieces) if piece.id not in present}
        sizes = [self._pieces[index].size for index in self.missing]
        await self._client.begin(sum(max(size + SEAL_BYTES, BLOCK_BYTES) for size in sizes))
        return sum(sizes)

    async def request(self, source: str, index: int) -> bytes:
        piece = self._pieces[index]
        content = await asyncio.to_thread(piece.read)
        sealed = self._cipher.seal(content)
        if piece_id(sealed) != piece.id:
            raise OSError(errno.EIO, f"{piece.path} has changed during its upload")
        await self._client.write(sealed)
        return content

    async def keep(self, index: int, data: bytes) -> None:
        """The mailbox has done that."""


def _piece_sizes(file: SnapshotFile) -> list[int]:
    return even_chunks(file.size, PLAIN_PIECE_BYTES)


def _place(file: PartialFile, path: Path) -> None:
    if state_file.sha256(file.path) != file.key:
        file.remove()
        raise BadMessage("a file in it does not match its hash")
    temporary = path.with_name(f".{path.name}.tmp")
    temporary.unlink(missing_ok=True)
    file.link_to(temporary)
    sync_folder(temporary)
    replace_path(temporary, path)


def too_large_for_mailbox() -> PeerRefused:
    return PeerRefused(f"a mailbox holds at most {MAX_SNAPSHOT_FILES:,} files and {MAX_PIECES:,} MiB of one run")
