"""The states among a peer's objects (store/objects.py), and its downloads of more.

A state has one file, whether it is part of a checkpoint, a spare copy, a snapshot for other peers or a finished
download. So each serves as the source of a download, the target of a rollback, or the start of a replay.
"""

import contextlib

from swarm.averaging.state.global_state import GlobalState
from swarm.host.spool import MemorySpool
from swarm.network.wire.records import Tip
from swarm.store.objects import Objects, partial_name
from swarm.store.pull import InFile

SNAPSHOT = "snapshot-"
DOWNLOAD = "download-"
"""These begin the holders of leases, and the fragment follows"""


class SavedStates:
    """The states that a peer keeps on disk. This class keeps only downloads; checkpoint/state_io.py also saves
    states. Methods may take long."""

    def __init__(self, objects: Objects | None = None) -> None:
        self.objects = objects or Objects(MemorySpool())

    def tips(self, fragment: int) -> list[Tip]:
        return []

    def open(self, like: GlobalState, digest: str) -> GlobalState | None:
        """The verified state of the same fragment with this digest, if there is one. It takes no memory."""
        return None

    def save(self, state: GlobalState) -> GlobalState:
        """Save a state, and return it in a form that takes no memory. It stays only under a lease. Raises OSError."""
        return state

    def file_for(self, digest: str) -> InFile:
        """Where the chunks of a state go. If that is its finished file, a download repairs it."""
        return InFile(self.objects.spool, partial_name(digest))

    def complete(self, file: InFile, state: GlobalState) -> None:
        """Turn a file that has all chunks of `state` into a saved state. Raises OSError."""

    def downloaded_tip(self, fragment: int) -> Tip | None:
        """The state of the fragment's last download, finished or not, which an earlier process may have begun."""
        for holder, digest in self.objects.leases(f"{DOWNLOAD}{fragment}-"):
            with contextlib.suppress(ValueError):
                version, tokens = map(int, holder.split("-")[2:])
                return Tip(version=version, tokens=tokens, digest=digest)
        return None

    async def begin_download(self, fragment: int, tip: Tip) -> InFile:
        """Keep this download in place of the fragment's last one, until `end_download`. Raises OSError."""
        if self.downloaded_tip(fragment) != tip:
            await self.end_download(fragment)
        holder = f"{DOWNLOAD}{fragment}-{tip.version}-{tip.tokens}"
        await self.objects.spool.run(lambda: self.objects.lease(holder, [tip.digest]))
        return self.file_for(tip.digest)

    async def end_download(self, fragment: int) -> None:
        if self.objects.leases(holder := f"{DOWNLOAD}{fragment}-"):
            await self.objects.spool.run(lambda: self.objects.release(holder))
