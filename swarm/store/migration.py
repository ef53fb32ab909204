"""Moves the weights of a run's folder into its folder of objects, where earlier releases had a file for each use.

Each step is one rename, before which the reference or the lease that keeps the object exists. Readers accept a state
in either place. So a kill loses nothing, and a folder that cannot be written can still be read.
"""

import re
from pathlib import Path

from swarm.host.files import remove_file, remove_folder, replace_path, sync_folder
from swarm.host.store.entries import UNREADABLE
from swarm.host.store.run_store import RunStore
from swarm.store.objects import Lease, partial_name, state_name
from swarm.store.references import fragment_name, reference_folders, references, write_spare
from swarm.store.state_file import StoredState, is_intact

OLD_STATE = "fragment-???.safetensors"
OLD_DOWNLOAD = re.compile(r"partial-(\d+-\d+-\d+)-([0-9a-f]{64})")
OLD_SNAPSHOT = re.compile(r"snapshot-(\d+)-([0-9a-f]{64})")
OLD_STAGING = ("downloads", "delivery", "mailbox-transfer", "partial-files", ".left.tmp")


def migrate(store: RunStore) -> None:
    """The caller holds the lock of the objects. Raises OSError and HomeError."""
    folders = [folder for folder in reference_folders(store) if any(folder.glob(f"[0-9]*/{OLD_STATE}"))]
    for reference in references(store, *folders):
        for entry in reference.entries:
            file = reference.path / fragment_name(entry.fragment)
            if (state := _header(file)) and state.digest == entry.digest:  # a damaged file goes with its checkpoint
                _move_in(store, state)
    for file in sorted(store.spares.glob(OLD_STATE)):
        if state := _header(file):
            write_spare(store, state)
            _move_in(store, state)
        remove_file(file)
    for file in sorted([*store.catch_up.glob("partial-*"), *store.catch_up.glob("snapshot-*")]):
        if found := OLD_DOWNLOAD.fullmatch(file.name):
            _move_leased(store, file, Lease(f"download-{found[1]}", found[2]))
        elif found := OLD_SNAPSHOT.fullmatch(file.name):
            _move_leased(store, file, Lease(f"snapshot-{found[1]}-{found[2][:8]}", found[2]))
    for file in sorted(store.folder.glob(f"{OLD_STAGING[0]}/*/*")):
        if state := _header(file) if file.is_file() else None:
            _move_leased(store, file, Lease("result", state.digest))
        elif found := OLD_DOWNLOAD.fullmatch(file.name):
            _move_leased(store, file, Lease("result", found[2]))
    for name in OLD_STAGING:
        remove_folder(store.folder / name)
    remove_folder(store.received / ".partial")


def _header(file: Path) -> StoredState | None:
    """None if the file is missing or damaged. A disk that fails to read it raises OSError."""
    try:
        return StoredState.read(file)
    except UNREADABLE as error:
        if isinstance(error, OSError) and not isinstance(error, FileNotFoundError):
            raise
        return None


def _move_leased(store: RunStore, file: Path, lease: Lease) -> None:
    (store.objects / lease.name).touch(mode=0o600)
    if state := _header(file):
        _move_in(store, state)
    else:
        replace_path(file, store.objects / partial_name(lease.digest))


def _move_in(store: RunStore, state: StoredState) -> None:
    """Of two files with the same state, an intact one stays."""
    target = store.objects / state_name(state.digest)
    if target.exists() and (target.samefile(state.path) or is_intact(target, state.digest)):
        remove_file(state.path)
    else:
        replace_path(state.path, target)
        sync_folder(store.objects)
