"""Serves the states of a fragment to peers that download them.

A requested state becomes a snapshot, which stays available however many rounds follow. Once the rounds no longer need
it in memory, it moves to the disk. A state in files needs no copy: the snapshot keeps those files.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from swarm.averaging.state import contributor_history
from swarm.averaging.state.control import NO_CONTROL
from swarm.averaging.state.credit import Credit
from swarm.averaging.state.global_state import HASH_BYTES, GlobalState, Manifest, chunk_length, chunk_offset
from swarm.averaging.state.vectors import bytes_of
from swarm.errors import BadMessage, PeerRefused
from swarm.host.spool import MemorySpool, Spool

MAX_SNAPSHOTS = 4
SNAPSHOT_PREFIX = "snapshot-"
IDLE_S = 30.0
"""A snapshot without requests for this long makes room for another, and is dropped if its download has never begun"""
RESUME_S = 1800.0
"""how long an interrupted download can be resumed"""


@dataclass
class _Snapshot:
    name: str
    manifest: Manifest
    hashes: bytes
    credit: Credit
    numel: int
    state: GlobalState | None
    """None once it is on disk"""
    used_at: float = 0.0
    kept_s: float = IDLE_S

    @classmethod
    def of(cls, state: GlobalState) -> _Snapshot:
        name = f"{SNAPSHOT_PREFIX}{state.fragment}-{state.digest}"
        return cls(name, Manifest.of(state), state.chunk_hashes, state.credit, state.weights.numel(), state)


class Donor:
    def __init__(
        self, states: Callable[[], Iterable[GlobalState]], clock: Callable[[], float], spool: Spool | None = None
    ) -> None:
        """`states` returns those that are in memory anyway, the newest first. Only `tidy` writes to the `spool`."""
        self._states = states
        self._clock = clock
        self._spool = spool or MemorySpool()
        self._snapshots: dict[str, _Snapshot] = {}
        self._computing = asyncio.Lock()
        self._dropped: list[str] = []
        """files that `tidy` has yet to delete"""

    def keep(self, digest: object) -> None:
        """Keep the state with this digest for a download, if there is room. Raises PeerRefused."""
        self._use(digest)

    def manifest(self, digest: object) -> tuple[dict[str, Any], bytes]:
        """(version, tokens and contributor history; hash of each chunk) of the state with this digest; None: of the
        newest state. If there is no room to keep that state, the answer names a snapshot to download instead."""
        snapshot = self._use(digest)
        manifest = snapshot.manifest
        header: dict[str, Any] = {
            "version": manifest.version,
            "tokens": manifest.tokens,
            "roll": contributor_history.to_json(manifest.contributor_history),
        }
        if manifest.control != NO_CONTROL:
            header["course"] = manifest.control.model_dump()
        if manifest.digest not in self._snapshots:
            header["snapshot"] = list(self._snapshots.values())[-1].manifest.tip.model_dump()
        return header, snapshot.hashes

    def credit(self, digest: object) -> Credit:
        """Who has trained how much of the state with this digest; None: of the newest state. It is not kept for that.
        Raises PeerRefused."""
        return self._find(digest).credit

    def chunk(self, digest: object, index: object) -> bytes:
        with self._reading(digest, index) as read:
            return read()

    async def read_chunk(self, digest: object, index: object) -> bytes:
        """Like `chunk`, but the event loop does not wait for the outer steps of a state in files."""
        state = self._find(digest).state
        with self._reading(digest, index) as read:
            if state is None or state.source is None:
                return read()
            async with self._computing:  # or downloads would occupy the threads that rounds need
                return await self._spool.run(read)

    @contextlib.contextmanager
    def _reading(self, digest: object, index: object) -> Iterator[Callable[[], bytes]]:
        snapshot = self._use(digest)
        if not isinstance(index, int) or not 0 <= index < len(snapshot.hashes) // HASH_BYTES:
            raise BadMessage("there is no such chunk")
        snapshot.kept_s = RESUME_S

        def read() -> bytes:
            if snapshot.state is not None:
                return bytes(snapshot.state.chunk(index))
            numel = snapshot.numel
            return self._spool.read(snapshot.name, chunk_length(numel, index), chunk_offset(numel, index))

        try:
            yield read
        except OSError:
            self._drop(snapshot)
            raise PeerRefused("this peer cannot read that version") from None

    def is_untidy(self) -> bool:
        return bool(self._dropped or self._expired() or self._outdated())

    async def tidy(self) -> None:
        """Delete expired snapshots, and move outdated ones to the disk. Calls must not overlap. Raises OSError if a
        snapshot had to be dropped instead."""
        for snapshot in self._expired():
            self._drop(snapshot)
        await self._delete_dropped()
        for snapshot in self._outdated():
            try:
                await self._move_to_disk(snapshot)
            except OSError:
                self._drop(snapshot)
                raise

    async def clear(self) -> None:
        for snapshot in list(self._snapshots.values()):
            self._drop(snapshot)
        await self._delete_dropped()

    def _find(self, digest: object) -> _Snapshot:
        if digest is None:
            digest = next(iter(self._states())).digest
        if (snapshot := self._snapshots.get(str(digest))) is not None:
            return snapshot
        for state in self._states():
            if state.digest == digest:
                return _Snapshot.of(state)
        raise PeerRefused("this peer no longer has that version")

    def _use(self, digest: object) -> _Snapshot:
        snapshot = self._find(digest)
        snapshot.used_at = self._clock()
        if snapshot.manifest.digest not in self._snapshots and self._make_room():
            self._snapshots[snapshot.manifest.digest] = snapshot
        return snapshot

    def _make_room(self) -> bool:
        if len(self._snapshots) == MAX_SNAPSHOTS:
            idlest = min(self._snapshots.values(), key=lambda snapshot: snapshot.used_at)
            if self._clock() - idlest.used_at > IDLE_S:
                self._drop(idlest)
        return len(self._snapshots) < MAX_SNAPSHOTS

    def _expired(self) -> list[_Snapshot]:
        return [one for one in self._snapshots.values() if self._clock() - one.used_at > one.kept_s]

    def _outdated(self) -> list[_Snapshot]:
        in_memory = [one for one in self._snapshots.values() if one.state is not None and one.state.source is None]
        return [one for one in in_memory if all(one.state is not state for state in self._states())]

    def _drop(self, snapshot: _Snapshot) -> None:
        self._snapshots.pop(snapshot.manifest.digest, None)
        self._dropped.append(snapshot.name)

    async def _delete_dropped(self) -> None:
        names = self._dropped
        self._dropped = []
        if names:
            await self._spool.run(lambda: self._spool.remove(*names))

    async def _move_to_disk(self, snapshot: _Snapshot) -> None:
        state = snapshot.state
        assert state is not None
        if not self._spool.has_room(state.num_bytes):
            raise OSError(errno.ENOSPC, "the disk is nearly full")

        def write() -> None:
            for number, tensor in enumerate(state.vectors):
                self._spool.write(snapshot.name, bytes_of(tensor[:]), number * tensor.nbytes)

        await self._spool.run(write)
        snapshot.state = None
