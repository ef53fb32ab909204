"""Serves the spare copies on this peer's disk to others.

A copy is opened when a peer requests it, and closed `CLOSED_S` after the last request. It is read through the page
cache, so an open copy takes no memory of its own. With a copy a peer can attest its version, as a holder attests its
tip, and pass on the commits that the copy has followed.
"""

import asyncio
from collections.abc import Collection
from typing import Protocol

from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import PeerRefused
from swarm.network.wire.records import MAX_SPARES, Spare, Tip

MAX_ROOM_BYTES = 2**50
"""The most that a status can name"""
CLOSED_S = 60.0
"""A copy is closed after this time without a request"""


class Store(Protocol):
    """Where copies are stored (checkpoint/spare_disk.py). All methods but `tips` may take long."""

    room_bytes: int
    """The space for all copies together"""

    def tips(self) -> dict[int, Tip]: ...

    def size_bytes(self, fragment: int) -> int: ...

    def has_room_for(self, fragment: int) -> bool: ...

    def read(self, fragment: int) -> GlobalState | None: ...

    def write(self, state: GlobalState) -> None: ...

    def drop(self, fragment: int) -> None: ...


class StoredStates(Protocol):
    """What a peer serves of fragments that it does not train. `SpareCopies` describes the methods."""

    def has(self, fragment: int) -> bool: ...
    def history(self, fragment: int) -> CommitHistory: ...
    async def donor(self, fragment: int) -> Donor: ...


class _OpenCopy:
    def __init__(self, state: GlobalState) -> None:
        self.state = state
        self.donor = Donor(lambda: [self.state], asyncio.get_running_loop().time)
        self.used_at = 0.0


class SpareCopies:
    """The spare copies of this peer, for the network's event loop: disk access runs in other threads.

    `held` has the fragments that this peer holds or is about to hold. They may change."""

    def __init__(self, store: Store, held: Collection[int]) -> None:
        self._store = store
        self._held = held
        self._histories: dict[int, CommitHistory] = {}
        self._open: dict[int, _OpenCopy] = {}
        self._opening = asyncio.Lock()
        self.is_disk_full = False
        """While it is, this peer offers no room, so that others keep the copies in its place"""

    @property
    def room_bytes(self) -> int:
        return 0 if self.is_disk_full else min(self._store.room_bytes, MAX_ROOM_BYTES)

    @property
    def unused_bytes(self) -> int:
        return max(0, self.room_bytes - sum(map(self._store.size_bytes, self._store.tips())))

    def announced(self) -> list[Spare]:
        """The copies that this peer's status names."""
        held = set(self._held)
        tips = sorted(self._store.tips().items())
        return [Spare(fragment=index, tip=tip) for index, tip in tips if index not in held][:MAX_SPARES]

    def has(self, fragment: int) -> bool:
        return fragment in self._store.tips()

    def tip(self, fragment: int) -> Tip | None:
        return self._store.tips().get(fragment)

    def history(self, fragment: int) -> CommitHistory:
        """The versions that this peer's copy attests, and the commits that it can pass on. Raises PeerRefused if there
        is no copy."""
        tip = self._store.tips().get(fragment)
        if tip is None:
            raise PeerRefused(f"this peer has no spare copy of fragment {fragment}")
        history = self._histories.setdefault(fragment, CommitHistory())
        history.saw(tip.version, tip.digest)
        return history

    async def donor(self, fragment: int) -> Donor:
        """Serves the copy, which stays open while there are requests. Raises PeerRefused if there is none."""
        async with self._opening:
            tip = self._store.tips().get(fragment)
            opened = self._open.get(fragment)
            if tip is not None and (opened is None or opened.state.digest != tip.digest):
                state = await self.read(fragment)
                if state is not None and opened is not None:
                    opened.state = state
                elif state is not None:
                    opened = self._open[fragment] = _OpenCopy(state)
            if opened is None:
                raise PeerRefused(f"this peer has no spare copy of fragment {fragment}")
            opened.used_at = asyncio.get_running_loop().time()
            return opened.donor

    async def load(self, fragment: int, more_than: int) -> GlobalState | None:
        """This peer's own copy, if it has more tokens than `more_than`."""
        tip = self._store.tips().get(fragment)
        return await self.read(fragment) if tip is not None and tip.tokens > more_than else None

    async def read(self, fragment: int) -> GlobalState | None:
        """Read the spare copy of a fragment. Returns None if there is none, or if it was damaged and is deleted."""
        return await asyncio.to_thread(self._store.read, fragment)

    async def write(self, state: GlobalState, history: CommitHistory) -> None:
        """Replace an older copy by this state, to which `history` leads. Raises HomeError."""
        await asyncio.to_thread(self._store.write, state)
        self._histories[state.fragment] = history

    async def drop(self, fragment: int) -> None:
        self._histories.pop(fragment, None)
        self._open.pop(fragment, None)
        await asyncio.to_thread(self._store.drop, fragment)

    def close_idle(self) -> None:
        now = asyncio.get_running_loop().time()
        self._open = {index: opened for index, opened in self._open.items() if now - opened.used_at < CLOSED_S}
