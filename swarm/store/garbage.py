"""The disk budget of a run's stored states, and the collector: no other code deletes a reference or a state.

Three checkpoints a minute apart are no way back from a mistake that is noticed the next morning. So the first
checkpoint of each of the last ten-minute periods, hours and days is kept as well, within a share of the disk. Periods
without a checkpoint do not count, so a long pause deletes nothing. If the disk is full, the cached bases of other
runs give way (caches.py), and then all checkpoints but the newest.
"""

import contextlib
import itertools
import shutil
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from filelock import FileLock

from swarm.errors import DiskFull, HomeError
from swarm.host.files import read_file, remove_file, remove_folder, replace_path
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.spool import DiskSpool
from swarm.host.store.entries import UNREADABLE
from swarm.host.store.run_store import RunStore
from swarm.host.store.transaction import numbered_folders
from swarm.store import caches
from swarm.store.migration import migrate
from swarm.store.objects import STATE_PREFIX, WRITING, Lease, Objects, state_name
from swarm.store.references import MANIFEST, Reference, State, reference_folders, references, written_at
from swarm.store.state_file import DIGEST, StoredState, is_intact
from swarm.units import format_bytes

DISK_SHARE = 0.1
"""Of the disk: for older checkpoints, by default for text and results, and what spare copies leave free"""
PERIODS = ((3600, 12), (86_400, 14), (600, 6))
"""(seconds, number of periods kept). With little room, one of each is kept in this order, then a second, and so on"""
NEWEST_KEPT = 2
"""The second one stands in if the newest is damaged"""
KEPT_CHECKPOINTS = 3
KEPT_HISTORIES = 3
"""The newest, and the two older ones with the most tokens that the other history lacked"""
FEWEST_TEXT_BYTES = 20_000_000
"""May be kept whatever the disk limit is, since a peer cannot train without text"""
MOST_SPARE_BYTES = 20 * 10**9
MOST_COPIES_BYTES = 64 * 10**9
"""The default for spare copies. A model of 6B parameters takes 24 GB, and twice that with its outer momentum"""
OWN_CHECKPOINTS = 5
"""A peer's own files take up to this many times its checkpoint: two of them, the drift and the optimizer"""
LOCK_TIMEOUT_S = 600.0


class RunObjects(Objects):
    def __init__(self, store: RunStore, reserved_bytes: int = 0) -> None:
        super().__init__(DiskSpool(store.objects, reserved_bytes=reserved_bytes))
        self.store = store

    def path(self, digest: str) -> Path:
        return self.store.objects / state_name(digest)

    def has_intact(self, digest: str) -> bool:
        return is_intact(self.path(digest), digest)

    @contextlib.contextmanager
    def holding(self, states: Sequence[State]) -> Iterator[None]:
        """For a block that writes a reference to stored states. Raises OSError if one has just been deleted."""
        with self.writing([state.digest for state in states]):
            for state in states:
                self.path(state.digest).stat()
            yield

    def release_abandoned(self) -> None:
        self._end([lease for lease in self.leases() if caches.is_abandoned(self.store.objects / lease.name)])

    def in_use(self) -> set[str]:
        """The digests that other peers may ask for. A left history may have been discarded for what it had learned."""
        store = self.store
        listed = references(store, store.checkpoints, store.best, store.spares)
        return {lease.digest for lease in self.leases()}.union(*(reference.digests for reference in listed))

    def referenced(self, without: Collection[Path] = ()) -> set[str]:
        store = self.store
        if store.pending.exists():
            raise OSError("an adoption has not been finished")
        folders = filter(Path.is_dir, reference_folders(store))
        paths = [path for folder in folders for path in folder.iterdir() if path.is_dir() and path.name[0] != "."]
        found = {digest for path in paths if path not in without for digest in _digests_in(path)}
        return found | self._unlisted_newest()

    def locked(self) -> FileLock:
        return FileLock(self.store.objects_lock.path, mode=0o600, timeout=LOCK_TIMEOUT_S)

    def _unlisted_newest(self) -> set[str]:
        """The objects that may be the newest model, if the manifest of its checkpoint is damaged: those of which it
        still has half the digest, and the furthest state of each fragment."""
        damaged = [path for path in numbered_folders(self.store.checkpoints)[-1:] if not self._resolves(path)]
        if not damaged:
            return set()
        text = _manifest_text(damaged[0])
        states = []
        for name in self.spool.sizes(STATE_PREFIX):
            with contextlib.suppress(*UNREADABLE):
                states.append(StoredState.read(self.store.objects / name))
        furthest = {state.fragment: state.digest for state in sorted(states, key=lambda one: one.rank)}
        named = [state.digest for state in states if state.digest[:32] in text or state.digest[32:] in text]
        return {*named, *furthest.values()}

    def _resolves(self, path: Path) -> bool:
        with contextlib.suppress(*UNREADABLE):
            checkpoint = Reference.read(self.store, path)
            return all(checkpoint.file_of(entry).exists() for entry in checkpoint.entries)
        return False

    def _renew(self, lease: Lease) -> None:
        (self.store.objects / lease.name).touch(mode=0o600)


def open_objects(store: RunStore, *, reserved_bytes: int = 0) -> RunObjects:
    """The objects of a run, for a caller that may change them. Downloads and snapshots leave `reserved_bytes` of the
    disk free. Raises OSError and HomeError."""
    store.objects.mkdir(mode=0o700, parents=True, exist_ok=True)
    objects = RunObjects(store, reserved_bytes)
    with objects.locked():
        migrate(store)
    return objects


def clear_unfinished(store: RunStore) -> None:
    """Delete what a killed peer was writing. Only for the start of the next one. Raises OSError and HomeError."""
    objects = open_objects(store)
    for folder in reference_folders(store):
        for path in folder.glob(".*.tmp"):
            remove_folder(path)
    for path in [*store.objects.glob(".*.tmp"), *store.spares.glob("*/.*.tmp")]:
        remove_file(path)
    caches.clear_unfinished(store.received)
    objects.release(WRITING)
    objects.sweep()


def drop(store: RunStore, paths: Iterable[Path]) -> None:
    """Delete these references, and the objects that nothing else keeps."""
    for path in paths:
        gone = path.with_name(f".{path.name}.tmp")
        with contextlib.suppress(OSError):  # otherwise a kill could leave half of it
            replace_path(path, gone)
        remove_folder(gone)
        remove_folder(path)  # a full disk may refuse the new name
    RunObjects(store).sweep()


def drop_oldest(store: RunStore) -> bool:
    """Delete an unused base, or else the oldest checkpoint, but never the newest. Returns whether one is gone."""
    if _thin_out_bases(store, 1):
        return True
    oldest = numbered_folders(store.checkpoints)[:-1][:1]
    drop(store, oldest)
    return any(not path.exists() for path in oldest)


def thin_out(store: RunStore) -> None:
    """Delete the checkpoints that are not to be kept, and the abandoned downloads of all runs. Raises OSError."""
    paths = numbered_folders(store.checkpoints)
    sizes = [checkpoint_bytes(store, path) for path in paths]
    budget_bytes = int(DISK_SHARE * (free_bytes(store.folder) + sum(sizes)))
    kept = checkpoints_to_keep([written_at(path) for path in paths], sizes, budget_bytes)
    drop(store, [path for index, path in enumerate(paths) if index not in kept])
    caches.thin_out_downloads(store.home / caches.DOWNLOADS)
    for run in {store, *RunStore.all_in(store.home)}:  # a run that has ended writes no more checkpoints
        caches.thin_out_partials(run.received)
        RunObjects(run).release_abandoned()


def checkpoints_to_keep(times: Sequence[float], sizes: Sequence[int], budget_bytes: int) -> set[int]:
    """Indices of the checkpoints to keep, given when each was written and its bytes, oldest first. Up to
    `KEPT_CHECKPOINTS` are kept even if they exceed the budget."""
    indices = range(len(times))
    kept = set(indices[-NEWEST_KEPT:])
    tiers = [_period_starts(times, period_s)[:count] for period_s, count in PERIODS]
    for index in itertools.chain(*itertools.zip_longest(*tiers), indices[-KEPT_CHECKPOINTS:]):
        if index is None:
            continue
        if len(kept) < KEPT_CHECKPOINTS or sum(sizes[i] for i in kept | {index}) <= budget_bytes:
            kept.add(index)
    return kept


def thin_out_histories(store: RunStore) -> None:
    tokens = {one.path: one.notes.get("abandoned_tokens") for one in references(store, store.left_histories)}
    older = numbered_folders(store.left_histories)[:-1]
    older.sort(key=lambda path: count if isinstance(count := tokens.get(path), int) else 0)
    drop(store, older[: 1 - KEPT_HISTORIES])


def has_room(store: RunStore, num_bytes: float) -> bool:
    """Whether that many bytes fit once `make_room` has deleted all that it may. Raises OSError."""
    lacking = num_bytes - free_bytes(store.folder)
    if lacking > 0 and _shares_disk_with_bases(store):
        lacking -= sum(caches.unused_bases(store.home, _own_bases(store)).values())
    return lacking <= 0 or lacking <= _freed_bytes(store, numbered_folders(store.checkpoints)[:-1])


def make_room(store: RunStore, num_bytes: float) -> None:
    """Delete unused bases and old checkpoints, but never the newest, until that many bytes are free. Raises OSError.

    btrfs and ZFS report freed space only seconds later, so the deleted bytes are counted instead."""
    lacking = num_bytes - free_bytes(store.folder)
    lacking -= _thin_out_bases(store, lacking)
    for path in numbered_folders(store.checkpoints)[:-1]:
        if lacking > 0:
            lacking -= _freed_bytes(store, [path])
            drop(store, [path])


def require_room(folder: Path, num_bytes: int) -> None:
    """Refuse a download before its first byte. Raises DiskFull and OSError."""
    if num_bytes > (free := free_bytes(folder)):
        raise DiskFull(
            f"the disk has no room for {format_bytes(num_bytes)}",
            why=f"{format_bytes(free)} are free in {folder}",
            do="free some disk space, and run the same command again",
        )


def checkpoint_bytes(store: RunStore, path: Path) -> int:
    """The size of the reference at `path` with its objects."""
    return folder_bytes([path]) + _object_bytes(store, _digests_in(path))


def spare_budget_bytes(asked: int | None, folder: Path) -> int:
    """Bytes of disk for text and results: as many as were `asked` for, or else a modest share of what is free."""
    return asked if asked is not None else min(MOST_SPARE_BYTES, int(DISK_SHARE * free_bytes(folder)))


def text_budget_bytes(asked: int | None, folder: Path) -> int:
    return max(FEWEST_TEXT_BYTES, spare_budget_bytes(asked, folder))


def copies_budget_bytes(asked: int | None, store: RunStore, *, checkpoint_bytes: int) -> int:
    """Bytes of disk for spare copies. Trained layers depend on them, so by default they may take most of the space that
    this peer's own files leave."""
    if asked is not None:
        return asked
    usable = free_bytes(store.folder) + folder_bytes([store.objects, store.paused])
    left = int((1 - DISK_SHARE) * usable) - OWN_CHECKPOINTS * checkpoint_bytes
    return min(MOST_COPIES_BYTES, max(left, spare_budget_bytes(None, store.folder)))


def free_bytes(folder: Path) -> int:
    """Free bytes of the disk that a folder is on, for this user."""
    return shutil.disk_usage(folder).free


def _thin_out_bases(store: RunStore, lacking_bytes: float) -> int:
    if lacking_bytes <= 0 or not _shares_disk_with_bases(store):
        return 0
    return caches.thin_out_bases(store.home, _own_bases(store), lacking_bytes)


def _shares_disk_with_bases(store: RunStore) -> bool:
    folder = store.home / caches.BASES
    return folder.is_dir() and folder.stat().st_dev == store.folder.stat().st_dev


def _own_bases(store: RunStore) -> list[str]:
    with contextlib.suppress(HomeError):
        return list((store.config.read_dict() or {}).get("base_digests", ()))
    return []


def _digests_in(path: Path) -> set[str]:
    """A damaged manifest still keeps the objects that it names."""
    return set(DIGEST.findall(_manifest_text(path)))


def _manifest_text(path: Path) -> str:
    """Raises OSError if it may be intact, but cannot be read."""
    try:
        return read_file(path / MANIFEST).decode("latin-1")
    except FileNotFoundError:
        return ""


def _freed_bytes(store: RunStore, paths: Collection[Path]) -> int:
    objects = RunObjects(store)
    kept = objects.referenced(without=paths) | {lease.digest for lease in objects.leases()}
    return folder_bytes(paths) + _object_bytes(store, {one for path in paths for one in _digests_in(path)} - kept)


def _object_bytes(store: RunStore, digests: Collection[str]) -> int:
    sizes = DiskSpool(store.objects).sizes(STATE_PREFIX)
    return sum(sizes.get(state_name(digest), 0) for digest in digests)


def _period_starts(times: Sequence[float], period_s: int) -> list[int]:
    """The index of the first checkpoint in each period, newest first."""
    periods = itertools.groupby(range(len(times)), lambda index: times[index] // period_s)
    return [next(indices) for _, indices in periods][::-1]
