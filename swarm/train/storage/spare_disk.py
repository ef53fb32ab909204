"""Spare copies on this peer's disk: the newest known state of fragments that other peers hold.

    runs/RUN_ID/spares/fragment-003.safetensors     one for each fragment (state_file.py)

Together they take no more disk than the user allows (`--spare-disk`), except that while a copy is replaced,
the old and the new file are both there for a moment. A damaged copy is deleted with a warning, since other peers have
copies, too. On a full disk no copy is written, and nothing else fails.
"""

import contextlib
import logging
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.state_store import StateStore
from swarm.errors import HomeError, StateError
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.store.run_store import RunStore, newer_spares
from swarm.network.wire.records import Tip
from swarm.train.storage import state_file
from swarm.units import format_bytes

FEWEST_TEXT_BYTES = 20_000_000
"""may be kept whatever the disk limit is, since a peer cannot train without text"""
DEFAULT_SHARE = 0.1
"""Share of the free disk space"""
DEFAULT_MOST_BYTES = 20 * 10**9
MOST_COPIES_BYTES = 64 * 10**9
"""The default for spare copies. A model of 6B parameters takes 24 GB, and twice that with its outer momentum"""
OWN_CHECKPOINTS = 5
"""A peer's own files take up to this many times its checkpoint: two of them, the drift and the optimizer"""
_NAME = re.compile(r"fragment-([0-9]{3})\.safetensors")

log = logging.getLogger(__name__)


def spare_budget_bytes(asked: int | None, folder: Path) -> int:
    """Bytes of disk for text and results: as many as were `asked` for, or else a modest share of what is free."""
    return asked if asked is not None else min(DEFAULT_MOST_BYTES, int(DEFAULT_SHARE * state_file.free_bytes(folder)))


def copies_budget_bytes(asked: int | None, store: RunStore, *, checkpoint_bytes: int) -> int:
    """Bytes of disk for spare copies. Trained layers depend on them, so by default they may take most of the space that
    this peer's own files leave."""
    if asked is not None:
        return asked
    usable = state_file.free_bytes(store.folder) + folder_bytes([store.spares, store.checkpoints, store.paused])
    left = int((1 - DEFAULT_SHARE) * usable) - OWN_CHECKPOINTS * checkpoint_bytes
    return min(MOST_COPIES_BYTES, max(left, spare_budget_bytes(None, store.folder)))


def text_budget_bytes(asked: int | None, folder: Path) -> int:
    return max(FEWEST_TEXT_BYTES, spare_budget_bytes(asked, folder))


def with_spares(
    states: Iterable[GlobalState],
    store: RunStore,
    *,
    numels: Mapping[int, int],
    num_buffers: int,
) -> list[GlobalState]:
    """`states`, completed and updated by the spare copies of the fragments in `numels`. Copies that are damaged or
    older than a rollback are skipped. It only reads, so the peer may be running."""
    reading = StateStore.for_reading(numels)
    found = {state.fragment: state for state in states}
    ranks = {index: (state.control.changes.rollback_number, state.tokens) for index, state in found.items()}
    for spare in newer_spares(store, ranks, numels):
        with contextlib.suppress(StateError, OSError):
            index, tip = state_file.read_tip(spare.path)
            found[index] = state_file.read_state(
                spare.path, fragment=index, tip=tip, numel=numels[index], num_buffers=num_buffers, store=reading
            )
    return [found[index] for index in sorted(found)]


class SpareDisk:
    def __init__(
        self,
        folder: Path,
        *,
        room_bytes: int,
        numels: Mapping[int, int],
        num_buffers: int,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Finds the copies of an earlier start, and deletes the oldest where they take more than `room_bytes`.
        `numels`: for all fragments of the run, the length of the flat vector."""
        self.room_bytes = self._limit_bytes = room_bytes
        self._folder, self._numels, self._num_buffers, self._warn = folder, numels, num_buffers, warn
        self._tips: dict[int, Tip] = {}
        self._find()
        while self.used_bytes() > room_bytes:
            self.drop(min(self._tips, key=lambda index: self._tips[index].tokens))

    def tips(self) -> dict[int, Tip]:
        """Fragment -> which state its copy says it is. The copy itself is checked when it is read."""
        return dict(self._tips)

    def size_bytes(self, fragment: int) -> int:
        """The most that a copy of this fragment takes, whether there is one or not."""
        return state_file.file_bytes(self._numels[fragment], self._num_buffers)

    def used_bytes(self) -> int:
        return sum(map(self.size_bytes, self._tips))

    def has_room_for(self, fragment: int) -> bool:
        others = sum(self.size_bytes(index) for index in self._tips if index != fragment)
        return others + self.size_bytes(fragment) <= self._limit_bytes

    def stop_offering_space(self) -> None:
        """Tell other peers that there is no room, because this peer lacks the memory to keep copies up to date. The
        copies that it has stay until others have them, and a state that would be lost with this peer is still
        written."""
        self.room_bytes = 0

    def read(self, fragment: int) -> GlobalState | None:
        """The copy, checked against its digest. None: there is none, or it was damaged and is deleted now."""
        tip = self._tips.get(fragment)
        if tip is None:
            return None
        try:
            return state_file.read_state(
                self._path(fragment),
                fragment=fragment,
                tip=tip,
                numel=self._numels[fragment],
                num_buffers=self._num_buffers,
            )
        except (StateError, OSError) as error:
            self._warn(f"the spare copy of fragment {fragment} is damaged and was dropped: {error}")
            self.drop(fragment)
            return None

    def write(self, state: GlobalState) -> bool:
        """Write this copy in place of an older one. False: there was no room, and the older one is still there."""
        if not self.has_room_for(state.fragment):
            return False
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            state_file.write_state(self._path(state.fragment), state)
        except (HomeError, OSError) as error:
            why = error.summary if isinstance(error, HomeError) else f"{error}"
            size = format_bytes(self.size_bytes(state.fragment))
            self._warn(f"a spare copy of fragment {state.fragment} ({size}) was not written; training continues: {why}")
            return False
        self._tips[state.fragment] = Tip(version=state.version, digest=state.digest, tokens=state.tokens)
        return True

    def drop(self, fragment: int) -> None:
        self._tips.pop(fragment, None)
        try:
            self._path(fragment).unlink(missing_ok=True)
        except OSError as error:  # it still takes disk, and is deleted at the next start
            log.warning("cannot delete the spare copy of fragment %d: %s", fragment, error)

    def _find(self) -> None:
        if not self._folder.is_dir():
            return
        for path in sorted(self._folder.iterdir()):
            match = _NAME.fullmatch(path.name)
            if match is None:
                if path.name.endswith(".tmp"):  # left by a peer that was killed while it wrote
                    path.unlink(missing_ok=True)
                continue
            try:
                fragment, tip = state_file.read_tip(path)
                if fragment != int(match[1]) or fragment not in self._numels:
                    raise StateError(f"{path.name} does not belong to a fragment of this run")
                self._tips[fragment] = tip
            except (StateError, OSError) as error:
                self._warn(f"a spare copy is damaged and was dropped: {error}")
                self.drop(int(match[1]))

    def _path(self, fragment: int) -> Path:
        return self._folder / f"fragment-{fragment:03d}.safetensors"
