"""Serves the states of a fragment to peers that download them.

A requested state becomes a snapshot, which stays available however many rounds follow. Once the rounds no longer need
it, it is saved under a lease (state/saved_states.py), so that it takes no memory and survives a restart.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from swarm.averaging.state import contributor_history
from swarm.averaging.state.control import NO_CONTROL
from swarm.averaging.state.global_state import GlobalState, Manifest
from swarm.averaging.state.saved_states import SNAPSHOT, SavedStates
from swarm.averaging.state.state_store import is_worth_saving
from swarm.errors import BadMessage, PeerRefused

MAX_SNAPSHOTS = 4
MAX_USERS = 64
IDLE_S = 30.0
"""A snapshot without requests for this long makes room for another, and is dropped if its download has never begun"""
RESUME_S = 1800.0
"""How long an interrupted download can be resumed"""


@dataclass
class _ServedState:
    state: GlobalState
    is_saved: bool = False
    used_at: float = 0.0
    kept_s: float = IDLE_S
    users: set[str] = field(default_factory=set)
    """The peers that have announced a long download of it"""

    @property
    def name(self) -> str:
        """The name of the holder of its lease."""
        return f"{SNAPSHOT}{self.state.fragment}-{self.state.digest[:8]}"

    @property
    def needs_saving(self) -> bool:
        return not self.is_saved and is_worth_saving(self.state)


class Donor:
    """Serves states to peers that download them.

    `states` returns those that this peer has anyway, the newest first. Only `tidy` writes to the disk."""

    def __init__(
        self, states: Callable[[], Iterable[GlobalState]], clock: Callable[[], float], saved: SavedStates | None = None
    ) -> None:
        self._states = states
        self._clock = clock
        self._saved = saved or SavedStates()
        self._objects = self._saved.objects
        self._spool = self._objects.spool
        self._snapshots: dict[str, _ServedState] = {}
        self._computing = asyncio.Lock()
        self._opening = asyncio.Lock()
        self._delete_at: dict[str, float] = {}
        """When each lease without a snapshot is deleted"""

    def resume(self, fragment: int) -> None:
        """Keep the files of an earlier process for as long as their downloads may be resumed."""
        leases = self._objects.leases(f"{SNAPSHOT}{fragment}-")
        self._delete_at = {lease.holder: self._clock() + RESUME_S for lease in leases}

    async def open(self, digest: object) -> None:
        """Serve a state from the disk, if it is only there. One is opened at a time, since that reads all of it."""
        is_known = str(digest) in {*self._snapshots, *(state.digest for state in self._states())}
        if is_known or not isinstance(digest, str):
            return
        async with self._opening:
            if digest not in self._snapshots and self._has_room():
                like = next(iter(self._states()))
                if state := await self._spool.run(lambda: self._saved.open(like, digest)):
                    self._add(_ServedState(state, is_saved=True, kept_s=RESUME_S))

    def keep(self, digest: object, user: str = "") -> None:
        """Keep the state with this digest for a download, if there is room. Raises PeerRefused."""
        users = self._add(self._find(digest)).users
        if user and len(users) < MAX_USERS:
            users.add(user)

    def pin(self, state: GlobalState, seconds: float) -> None:
        """Keep a state on disk that this peer may need again, unless downloads need the room."""
        self._add(self._snapshots.get(state.digest) or _ServedState(state)).kept_s = seconds

    def release(self, digest: object, user: str) -> None:
        """Record that a peer has finished its download."""
        snapshot = self._snapshots.get(str(digest))
        if snapshot is not None and user in snapshot.users:
            snapshot.users.remove(user)
            if not snapshot.users:
                self._drop(snapshot)

    def manifest(self, digest: object) -> tuple[dict[str, Any], bytes]:
        """(version, tokens and contributor history; hash of each chunk) of the state with this digest; None: of the
        newest state. If there is no room to keep that state, the answer names a snapshot to download instead."""
        state = self._add(self._find(digest)).state
        header: dict[str, Any] = {
            "version": state.version,
            "tokens": state.tokens,
            "roll": contributor_history.to_json(state.contributor_history),
        }
        if state.control != NO_CONTROL:
            header["course"] = state.control.model_dump()
        if state.digest not in self._snapshots:
            header["snapshot"] = Manifest.of(list(self._snapshots.values())[-1].state).tip.model_dump()
        return header, state.chunk_hashes

    def state(self, digest: object) -> GlobalState:
        """The state with this digest, or for None the newest one. It is not kept for that. Raises PeerRefused."""
        return self._find(digest).state

    async def chunk(self, digest: object, index: object) -> bytes:
        snapshot = self._add(self._find(digest))
        if not isinstance(index, int) or not 0 <= index < snapshot.state.num_chunks:
            raise BadMessage("there is no such chunk")
        snapshot.kept_s = RESUME_S
        try:
            async with self._computing:  # or downloads would occupy the threads that rounds need
                return await self._spool.run(lambda: bytes(snapshot.state.chunk(index)))
        except OSError:
            self._drop(snapshot)
            raise PeerRefused("this peer cannot read that version") from None

    def is_untidy(self) -> bool:
        return bool(self._unused_files() or self._expired() or self._outdated())

    async def tidy(self) -> None:
        """Delete expired snapshots, and save outdated ones. Calls must not overlap. Raises OSError if a snapshot had to
        be dropped instead."""
        for snapshot in self._expired():
            self._drop(snapshot)
        await self._delete(self._unused_files())
        for snapshot in self._outdated():
            try:
                await self._spool.run(partial(self._objects.lease, snapshot.name, [snapshot.state.digest]))
                snapshot.state = await self._spool.run(partial(self._saved.save, snapshot.state))
                snapshot.is_saved = True
            except OSError:
                self._drop(snapshot)
                await self._delete([snapshot.name])
                raise

    def is_in_use(self) -> bool:
        return any(snapshot.users for snapshot in self._snapshots.values())

    async def clear(self) -> None:
        for snapshot in list(self._snapshots.values()):
            self._drop(snapshot)
        await self._delete(list(self._delete_at))

    def _find(self, digest: object) -> _ServedState:
        if digest is None:
            digest = next(iter(self._states())).digest
        if (snapshot := self._snapshots.get(str(digest))) is not None:
            return snapshot
        for state in self._states():
            if state.digest == digest:
                return _ServedState(state)
        raise PeerRefused("this peer no longer has that version")

    def _add(self, snapshot: _ServedState) -> _ServedState:
        snapshot.used_at = self._clock()
        if snapshot.state.digest not in self._snapshots and self._has_room():
            if len(self._snapshots) == MAX_SNAPSHOTS:
                self._drop(min(self._snapshots.values(), key=lambda one: one.used_at))
            self._snapshots[snapshot.state.digest] = snapshot
            self._delete_at.pop(snapshot.name, None)
        return snapshot

    def _has_room(self) -> bool:
        return sum(self._clock() - one.used_at <= IDLE_S for one in self._snapshots.values()) < MAX_SNAPSHOTS

    def _expired(self) -> list[_ServedState]:
        return [one for one in self._snapshots.values() if self._clock() - one.used_at > one.kept_s]

    def _outdated(self) -> list[_ServedState]:
        """A snapshot with users is saved while it is still the previous version, which a restart would lose."""
        unsaved = [one for one in self._snapshots.values() if one.needs_saving]
        held = [state.digest for state in self._states()] if unsaved else []
        return [one for one in unsaved if one.state.digest not in (held[:1] if one.users else held)]

    def _unused_files(self) -> list[str]:
        return [name for name, at in self._delete_at.items() if self._clock() >= at]

    def _drop(self, snapshot: _ServedState) -> None:
        self._snapshots.pop(snapshot.state.digest, None)
        self._delete_at[snapshot.name] = self._clock()

    async def _delete(self, names: list[str]) -> None:
        for name in names:
            del self._delete_at[name]
        for name in names:
            await self._spool.run(partial(self._objects.release, name))
