"""The box of one run in a mailbox, as a member sees it: a verified snapshot, and files that are read and written."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from swarm.errors import BadMessage, PeerRefused
from swarm.host.files import open_private, replace_path
from swarm.network.access.membership import Membership
from swarm.network.mailbox.client import MailboxClient
from swarm.network.mailbox.store import BLOCK_BYTES, MAX_INDEX_BYTES, MAX_PIECES
from swarm.network.wire.keys import Keypair
from swarm.participant.mailbox.snapshot import (
    MAX_SNAPSHOT_FILES,
    PLAIN_PIECE_BYTES,
    RunCipher,
    RunSnapshot,
    SnapshotFile,
    WrongRunKey,
)
from swarm.train.storage import state_file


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

    async def download(self, file: SnapshotFile, path: Path) -> None:
        """The file appears at `path` only once it is complete and verified."""
        partial, digest = path.with_name(f".{path.name}.tmp"), hashlib.sha256()
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            with open(open_private(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as stream:
                for piece in file.pieces:
                    content = self._cipher.unseal(await self._client.read(piece))
                    if stream.tell() + len(content) > file.size:
                        raise BadMessage("a file in it is longer than its index says")
                    digest.update(content)
                    await asyncio.to_thread(stream.write, content)
                stream.flush()
                await asyncio.to_thread(os.fsync, stream.fileno())
            if digest.hexdigest() != file.sha256:
                raise BadMessage("a file in it does not match its hash")
            replace_path(partial, path)
        finally:
            partial.unlink(missing_ok=True)

    async def upload(self, paths: Mapping[str, Path], uploaded: dict[str, SnapshotFile]) -> dict[str, SnapshotFile]:
        """Upload those of these files that the box lacks, and describe all. `uploaded`: by SHA-256, the files that were
        sent since the last commit; it is extended."""
        hashes = {name: await asyncio.to_thread(state_file.sha256, path) for name, path in paths.items()}
        stored = {file.sha256: file for file in self.snapshot.files.values()} if self.snapshot is not None else {}
        known = stored.keys() | uploaded.keys()
        new = {hashes[name]: path for name, path in paths.items() if hashes[name] not in known}
        await self._client.begin(sum(path.stat().st_size + BLOCK_BYTES for path in new.values()))
        for sha256, path in new.items():
            pieces = []
            with open(path, "rb") as stream:
                while content := await asyncio.to_thread(stream.read, PLAIN_PIECE_BYTES):
                    pieces.append(await self._client.write(self._cipher.seal(content)))
                uploaded[sha256] = SnapshotFile(size=stream.tell(), sha256=sha256, pieces=pieces)
        return {name: uploaded.get(sha256) or stored[sha256] for name, sha256 in hashes.items()}

    async def commit(self, snapshot: RunSnapshot) -> bool:
        """Replace the snapshot after `upload`. False: another member has replaced it since the last `refresh`."""
        pieces = {piece for file in snapshot.files.values() for piece in file.pieces}
        index = self._cipher.seal_index(snapshot, self._keypair)
        if len(index) > MAX_INDEX_BYTES or len(pieces) > MAX_PIECES:
            raise too_large_for_mailbox()
        return await self._client.commit(after=self.generation, pieces=pieces, index=index)


def too_large_for_mailbox() -> PeerRefused:
    return PeerRefused(f"a mailbox holds at most {MAX_SNAPSHOT_FILES:,} files and {MAX_PIECES:,} MiB of one run")
