"""The disk budget, and the collector: no other code deletes a reference, a state, a cached base or a download.

Three checkpoints a minute apart are no way back from a mistake that is noticed the next morning. So the first
checkpoint of each of the last ten-minute periods, hours and days is kept as well, within a share of the disk. Periods
without a checkpoint do not count, so a long pause deletes nothing. References to the same states count once, and a
checkpoint with a name counts like any other, but stays. `_expendable` lists what gives way on a full disk.
What cannot be deleted now stays for the next collection.
"""

import contextlib
import itertools
import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from filelock import FileLock

from swarm.errors import DiskFull, HomeError
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.home.transaction import is_numbered, numbered_folders
from swarm.host.files import read_file, remove_file, remove_folder, replace_path
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.spool import DiskSpool
from swarm.store.checkpoints import Placed, ordered_checkpoints, paths_in, references
from swarm.store.migration import migrate
from swarm.store.objects import DELIVERY, LEASE_PREFIX, STATE_PREFIX, WRITING, Lease, Objects, digest_in, state_name
from swarm.store.references import MANIFEST, Reference, State, reference_folders
from swarm.store.state_file import DIGEST, is_intact
from swarm.units import format_bytes

CACHED_BASES = Path("cache", "bases")
"""The folder of cached bases in the home folder (train/base_cache.py)"""
DOWNLOADS = Path("cache", "from-swarm")
"""The folder of downloads in the home folder. A command holds NAME.lock while it uses the folder NAME"""
OTHER_BASES_BYTES = 10_000_000_000
"""The disk space for the cached bases that are not in use"""
ABANDONED_S = 7 * 86_400
"""A download that has not advanced, or a lease that has not been renewed, is kept for this long"""
DISK_SHARE = 0.1
"""The share of the disk for older checkpoints, and by default for text and results. Spare copies leave as much free"""
PERIODS = ((3600, 12), (86_400, 14), (600, 6))
"""(seconds, number of periods kept). With little room, one of each is kept in this order, then a second, and so on"""
NEWEST_KEPT = 2
"""The second one stands in if the newest is damaged"""
KEPT_CHECKPOINTS = 3
KEPT_HISTORIES = 3
"""The newest, and the two older ones with the most tokens that the other history lacked"""
FEWEST_TEXT_BYTES = 20_000_000
"""This much text may be kept whatever the disk limit is, since a peer cannot train without text"""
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
        """Keep stored states for a block that writes a reference to them. Raises OSError if one has just been
        deleted."""
        with self.writing([state.digest for state in states]):
            for state in states:
                self.path(state.digest).stat()
            yield

    def in_use(self) -> set[str]:
        """The digests that other peers may ask for. A left history may have been discarded for what it had learned."""
        store = self.store
        listed = references(store, store.checkpoints, store.best, store.spares)
        return {lease.digest for lease in self.leases()}.union(*(reference.digests for reference in listed))

    def referenced(self, without: Collection[Path] = ()) -> set[str]:
        store = self.store
        if store.pending.exists():
            raise OSError("an adoption has not been finished")
        checkpoints = paths_in(store, store.checkpoints)  # one of them may be `store.newest`
        if not all(map(self._resolves, checkpoints[-1:])):
            raise OSError("the newest checkpoint is damaged, so no state is deleted until another one is written")
        folders = filter(Path.is_dir, reference_folders(store))
        paths = [path for folder in folders for path in folder.iterdir() if path.is_dir() and path.name[0] != "."]
        kept = {*paths, *checkpoints}.difference(without)
        return {digest for path in kept for digest in _digests_in(path)}

    def locked(self) -> FileLock:
        return FileLock(self.store.objects_lock.path, mode=0o600, timeout=LOCK_TIMEOUT_S)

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
    inner = (folder for parent in (store.checkpoints, store.spares, store.objects) for folder in parent.glob("*/"))
    folders = [*reference_folders(store), store.newest, store.objects, *inner]
    delete(*(path for folder in folders for path in folder.glob(".*.tmp")))
    objects.release(WRITING)
    objects.sweep()


def delete(*paths: Path) -> None:
    """Delete files and folders that no reference lists."""
    for path in paths:
        with contextlib.suppress(OSError):
            (remove_folder if path.is_dir() else remove_file)(path)


def drop(store: RunStore, paths: Iterable[Path]) -> None:
    """Delete these references or leases, and the objects that nothing else keeps."""
    for path in paths:
        gone = path.with_name(f".{path.name}.tmp")
        with contextlib.suppress(OSError):  # otherwise a kill could leave half of it
            replace_path(path, gone)
        delete(gone, path)  # a full disk may refuse the new name
    RunObjects(store).sweep()


def thin_out(store: RunStore) -> None:
    """Delete the checkpoints that are not to be kept, and the abandoned downloads of all runs. Raises OSError."""
    models = _by_content(ordered_checkpoints(store))
    sizes = [_file_sizes(store, same[-1].path) for same in models]
    budget_bytes = int(DISK_SHARE * (free_bytes(store.folder) + _total(sizes)))
    kept = checkpoints_to_keep([min(one.written_at for one in same) for same in models], sizes, budget_bytes)
    unwanted: list[Path] = []
    for index, same in enumerate(models):
        paths = [one.path for one in same if is_numbered(one.path)]
        unwanted += paths[1:-1] if index in kept else paths  # the first has its age, the last the position in the text
    drop(store, unwanted)
    thin_out_downloads(store.home / DOWNLOADS)
    for run in {store, *RunStore.all_in(store.home)}:  # a run that has ended writes no more checkpoints
        if leases := list(filter(_is_abandoned, run.objects.glob(f"{LEASE_PREFIX}*"))):
            drop(run, leases)


def thin_out_downloads(parent: Path) -> None:
    """Delete the abandoned downloads of commands."""
    for folder in filter(_is_abandoned, parent.glob("*/")):
        with contextlib.suppress(OSError), FileLock(f"{folder}.lock", mode=0o600, timeout=0):
            delete(folder)


def checkpoints_to_keep(times: Sequence[float], sizes: Sequence[Mapping[Path, int]], budget_bytes: int) -> set[int]:
    """Indices of the checkpoints to keep, given when each was written and the bytes of its files, oldest first. Up to
    `KEPT_CHECKPOINTS` are kept even if they exceed the budget."""
    indices = range(len(times))
    kept = set(indices[-NEWEST_KEPT:])
    tiers = [_period_starts(times, period_s)[:count] for period_s, count in PERIODS]
    for index in itertools.chain(*itertools.zip_longest(*tiers), indices[-KEPT_CHECKPOINTS:]):
        if index is None:
            continue
        if len(kept) < KEPT_CHECKPOINTS or _total(sizes[i] for i in kept | {index}) <= budget_bytes:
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
    return lacking <= 0 or lacking <= _freed_bytes(store, _expendable(store))


def make_room(store: RunStore, num_bytes: float) -> None:
    """Delete what may give way, until that many bytes are free. Raises OSError."""
    free_up(store, num_bytes - free_bytes(store.folder))


def free_up(store: RunStore, num_bytes: float) -> int:
    """Delete what may give way, until that many bytes are gone. Returns their number. Raises OSError.

    btrfs and ZFS report freed space only seconds later, so the deleted bytes are counted instead."""
    freed = 0
    for path in _expendable(store) if num_bytes > 0 else ():
        if freed < num_bytes and (size := _freed_bytes(store, [path])):
            drop(store, [path])
            freed += 0 if path.exists() else size
    return freed


def make_room_for_base(home: Path, in_use: Collection[str], num_bytes: int) -> bool:
    """Delete cached bases without these digests, until that many bytes are free and the rest is within its limit.
    Returns False, and deletes none, if all would not suffice. The caller holds the lock of the home folder."""
    delete(*(home / CACHED_BASES).glob(".*.tmp"))
    sizes = _unused_bases(home, in_use)
    excess = max(num_bytes - free_bytes(home / CACHED_BASES), sum(sizes.values()) - OTHER_BASES_BYTES)
    if excess > sum(sizes.values()):
        return False
    for file, size in sizes.items():
        if excess > 0:
            delete(file)
            excess -= size
    return True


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
    return _total([_file_sizes(store, path)])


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
    usable = free_bytes(store.folder) + folder_bytes([*store.objects.glob(f"{STATE_PREFIX}*"), store.paused])
    left = int((1 - DISK_SHARE) * usable) - OWN_CHECKPOINTS * checkpoint_bytes
    return min(MOST_COPIES_BYTES, max(left, spare_budget_bytes(None, store.folder)))


def free_bytes(folder: Path) -> int:
    """Free bytes of the disk that a folder is on, for this user."""
    return shutil.disk_usage(folder).free


def _expendable(store: RunStore) -> list[Path]:
    """The cached bases of other runs, all checkpoints but the newest, and what a delivery keeps, in this order."""
    cache = store.home / CACHED_BASES
    bases: Iterable[Path] = []
    if cache.is_dir() and cache.stat().st_dev == store.folder.stat().st_dev:
        with contextlib.suppress(HomeError):
            bases = _unused_bases(store.home, (store.config.read_dict() or {}).get("base_digests", ()))
    older = filter(is_numbered, paths_in(store, store.checkpoints)[:-1])
    return [*bases, *older, *store.objects.glob(f"{LEASE_PREFIX}{DELIVERY}.*")]


def _by_content(checkpoints: Iterable[Placed]) -> list[list[Placed]]:
    """Groups the references to the same states, each group at the place of its newest one."""
    groups: dict[tuple[str, ...], list[Placed]] = {}
    for one in checkpoints:
        groups[one.content] = [*groups.pop(one.content, []), one]
    return list(groups.values())


def _file_sizes(store: RunStore, path: Path) -> dict[Path, int]:
    """The bytes of the reference at `path`, and of each of its objects."""
    return {one: folder_bytes([one]) for one in (path, *map(RunObjects(store).path, _digests_in(path)))}


def _total(sizes: Iterable[Mapping[Path, int]]) -> int:
    """A file that several checkpoints list counts once."""
    return sum({path: size for files in sizes for path, size in files.items()}.values())


def _unused_bases(home: Path, in_use: Collection[str]) -> dict[Path, int]:
    """With their sizes, the least recently used first. A file to which a run has a hard link takes no space."""
    found = []
    for file in (home / CACHED_BASES).glob("*.safetensors"):
        with contextlib.suppress(OSError):
            if digest_in(file.name) not in in_use and (stat := file.stat()).st_nlink == 1:
                found.append((stat.st_mtime, file, stat.st_size))
    return {file: size for _, file, size in sorted(found)}


def _is_abandoned(path: Path) -> bool:
    """A write into a file does not change the time of its folder, so the files in a folder count too."""
    try:
        return all(time.time() - one.stat().st_mtime > ABANDONED_S for one in (path, *path.rglob("*")))
    except OSError:
        return False


def _digests_in(path: Path) -> set[str]:
    """Read the digests in a reference or a lease. A damaged manifest still keeps the objects that it names. Raises
    OSError if it may be intact, but cannot be read."""
    try:
        return set(DIGEST.findall(path.name if path.is_file() else read_file(path / MANIFEST).decode("latin-1")))
    except FileNotFoundError:
        return set()


def _freed_bytes(store: RunStore, paths: Collection[Path]) -> int:
    objects = RunObjects(store)
    leased = {lease.digest for lease in objects.leases() if store.objects / lease.name not in paths}
    kept = objects.referenced(without=paths) | leased
    freed = {digest for path in paths for digest in _digests_in(path)} - kept
    return folder_bytes([*paths, *map(objects.path, freed)])


def _period_starts(times: Sequence[float], period_s: int) -> list[int]:
    """The index of the first checkpoint in each period, newest first."""
    periods = itertools.groupby(range(len(times)), lambda index: times[index] // period_s)
    return [next(indices) for _, indices in periods][::-1]
