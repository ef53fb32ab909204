"""The box of one run in a mailbox, as a member sees it: a verified snapshot, and files that are read and written."""

import os
from collections.abc import Mapping
from pathlib import Path

from swarm.errors import BadMessage, PeerRefused
from swarm.host import operations
from swarm.host.blobs import Blob
from swarm.host.hardware.disk_use import folder_bytes
from swarm.mailbox.client import MailboxClient
from swarm.mailbox.remote_store import PLAIN_PIECE_BYTES, RemoteFiles, RunCipher, SealedFile, WrongRunKey
from swarm.mailbox.snapshot import MAX_SNAPSHOT_FILES, RunSnapshot
from swarm.mailbox.store import MAX_INDEX_BYTES, MAX_PIECES
from swarm.network.access.membership import Membership
from swarm.network.wire.keys import Keypair
from swarm.store.garbage import require_room
from swarm.store.model_bundle import MAX_BUNDLE_BYTES, DamagedCheckpoint
from swarm.store.pull import Incoming, InFile
from swarm.store.transfer import LARGE_BYTES, Patience

DOWNLOADING = "downloading from the mailbox"


class RunBox(RemoteFiles):
    def __init__(self, client: MailboxClient, cipher: RunCipher, keypair: Keypair, members: Membership) -> None:
        super().__init__(client, cipher)
        self._keypair = keypair
        self._members = members
        self._index = b""
        self.snapshot: RunSnapshot | None = None
        """The content of the box, or None if it is empty or not valid"""
        self.rejection = ""
        """Why its content is not valid"""
        self.members: dict[str, str] = {}
        """The value of `OpenedBox.members`"""

    async def refresh(self) -> None:
        opened = await self.client.open(self.generation)
        self.members = opened.members
        if opened.generation != self.generation:
            self.generation = opened.generation
            self._index = opened.index
        elif self.snapshot is not None and self._is_signer_admitted():
            return
        self.snapshot = None
        self.rejection = ""
        try:
            self.snapshot = RunSnapshot.unseal(self._index, self.cipher, self._members) if self.generation else None
        except BadMessage as error:
            if isinstance(error, WrongRunKey) and self._keypair.peer_id != self._members.owner:
                raise  # this peer's key may be the wrong one, so it must not replace the content
            self.rejection = error.summary

    def _is_signer_admitted(self) -> bool:
        assert self.snapshot is not None
        return not self._members.admit(self.snapshot.signer, self.snapshot.ticket)

    async def download(self, files: Mapping[Path, SealedFile]) -> None:
        """Complete the files at these paths, which their readers verify. Also raises DiskFull."""
        if not files:
            return
        num_bytes = sum(file.size for file in files.values())
        folder = next(iter(files)).parent
        folder.mkdir(mode=0o700, exist_ok=True)
        require_room(folder, num_bytes - folder_bytes(files))
        patience = Patience(is_large=num_bytes >= LARGE_BYTES)
        with operations.track(DOWNLOADING, num_bytes, operations.TRANSFERRED):
            for path, file in files.items():
                await self.pull(file, InFile.at(path), patience)
                path.touch(mode=0o600)
                os.truncate(path, file.size)

    async def upload(self, blobs: Mapping[str, Blob]) -> dict[str, SealedFile]:
        if sum(map(len, blobs.values())) > MAX_PIECES * PLAIN_PIECE_BYTES:
            raise too_large_for_mailbox()
        return await self.push(blobs)

    async def commit(self, snapshot: RunSnapshot) -> bool:
        """Replace the snapshot after `upload`. False: another member has replaced it since the last `refresh`."""
        pieces = {piece for file in snapshot.files.values() for piece in file.pieces}
        index = snapshot.seal(self.cipher, self._keypair)
        if len(index) > MAX_INDEX_BYTES or len(pieces) > MAX_PIECES:
            raise too_large_for_mailbox()
        return await self.client.commit(after=self.generation, pieces=pieces, index=index)


class DepositedObjects:
    """A `ModelBundleSource`."""

    holder = "mailbox"
    activity = DOWNLOADING

    def __init__(self, box: RemoteFiles, files: Mapping[str, SealedFile]) -> None:
        self._box = box
        self._files = files
        self.sizes: Mapping[str, int] = {name: file.size for name, file in files.items()}

    async def read_bundle(self) -> dict[str, bytes]:
        small = {name: file for name, file in self._files.items() if not name.endswith(".safetensors")}
        if sum(file.size for file in small.values()) > MAX_BUNDLE_BYTES:
            raise DamagedCheckpoint("its checkpoint is too large")
        patience = Patience()
        return {name: await self._box.read(file, patience) for name, file in small.items()}

    async def pull(self, file: Incoming, patience: Patience) -> None:
        await self._box.pull(self._files[file.name], InFile.at(file.partial), patience)


def too_large_for_mailbox() -> PeerRefused:
    return PeerRefused(f"a mailbox holds at most {MAX_SNAPSHOT_FILES:,} files and {MAX_PIECES:,} MiB of one run")
