"""Moves the files of a run's folder into its folder of objects, where earlier releases had a folder for each use.

Each step is one rename, before which the reference or the lease that keeps the object exists. Readers accept an object
in either place. So a kill loses nothing, and a folder that cannot be written can still be read.
"""

import contextlib
import re
from pathlib import Path

from swarm.config import run_from_json
from swarm.errors import HomeError, SwarmError
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.home.transaction import is_numbered
from swarm.host.files import remove_file, remove_folder, replace_path, sync_folder
from swarm.host.safetensors_header import read_header
from swarm.store.checkpoints import record_places, references
from swarm.store.inputs import object_names
from swarm.store.objects import Lease, partial_name, state_name
from swarm.store.references import Reference, fragment_name, reference_folders, write_spare
from swarm.store.state_file import DIGEST, MAX_HEADER_BYTES, StoredState, is_intact

OLD_STATE = "fragment-???.safetensors"
OLD_DOWNLOAD = re.compile(r"partial-((\d+)-\d+-\d+)-([0-9a-f]{64})")
OLD_SNAPSHOT = re.compile(r"snapshot-(\d+)-([0-9a-f]{64})")
OLD_FILES = {"from-member": "partial-files/from-member", "mailbox": "partial-files/mailbox-state"}
"""The folders of downloads of whole files, by the holders of today's leases on them"""
OLD_STAGING = ("downloads", "delivery", "mailbox-transfer", "partial-files", ".left.tmp")


def migrate(store: RunStore) -> None:
    """Move a run's files into its objects. The caller holds their lock. Raises OSError and HomeError."""
    objects = store.objects
    with contextlib.suppress(OSError, HomeError):  # a full disk must not keep the collector from making room
        record_places(store)
    folders = [folder for folder in reference_folders(store) if any(folder.glob(f"[0-9]*/{OLD_STATE}"))]
    for reference in filter(_may_give_up_files, references(store, *folders)):
        for entry in reference.entries:
            file = reference.path / fragment_name(entry.fragment)
            if (state := _header(file)) and state.digest == entry.digest:  # a damaged file goes with its checkpoint
                _move_in(objects, state)
    for file in sorted(store.spares.glob(OLD_STATE)):
        if state := _header(file):
            write_spare(store, state)
            _move_in(objects, state)
        remove_file(file)
    migrate_downloads(store.catch_up, objects)
    for file in sorted(store.folder.glob(f"{OLD_STAGING[0]}/*/*")):
        if state := _header(file) if file.is_file() else None:
            _move_leased(objects, file, Lease("result", state.digest))
        elif found := OLD_DOWNLOAD.fullmatch(file.name):
            _move_leased(objects, file, Lease("result", found[3]))
    for holder, folder in OLD_FILES.items():
        for file in sorted(store.folder.glob(f"{folder}/*")):
            if digest := _claimed_digest(file):
                (objects / Lease(holder, digest).name).touch(mode=0o600)
                replace_path(file, objects / partial_name(state_name(digest)))
    for name in OLD_STAGING:
        remove_folder(store.folder / name)
    if store.received.is_dir() or store.shared_text.is_dir():
        with contextlib.suppress(SwarmError, OSError):  # a link to another drive stays where it is
            _migrate_inputs(store)


def migrate_downloads(folder: Path, objects: Path) -> None:
    """Move the downloads and snapshots of states that are in `folder`. Raises OSError."""
    for file in sorted([*folder.glob("partial-*"), *folder.glob("snapshot-*")]):
        if found := OLD_DOWNLOAD.fullmatch(file.name):
            _move_leased(objects, file, Lease(f"download-{found[1]}", found[3]))
            with contextlib.suppress(FileNotFoundError):
                replace_path(folder / f"offer-{found[2]}", objects / f"{partial_name(found[3])}.offer")
        elif found := OLD_SNAPSHOT.fullmatch(file.name):
            _move_leased(objects, file, Lease(f"snapshot-{found[1]}-{found[2][:8]}", found[2]))


def _may_give_up_files(reference: Reference) -> bool:
    """A named folder stays as its user has kept it. Until a checkpoint has its history, its files tell its place."""
    is_placed = reference.history is not None or reference.path.parent != reference.store.checkpoints
    return is_numbered(reference.path) and is_placed


def _migrate_inputs(store: RunStore) -> None:
    run = run_from_json(store.config.path.read_bytes())
    if store.received.is_dir():
        store.base_from_peers.path.touch(mode=0o600)
        remove_folder(store.received / ".partial")  # it has the tensors of one fragment, in another order
    for earlier, name in object_names(run).items():
        old = store.folder / earlier
        new = store.objects / name
        with contextlib.suppress(OSError):
            old.rmdir()
        if old.exists() and not new.exists() and not old.is_symlink():
            replace_path(old, new)
    sync_folder(store.objects)


def _header(file: Path) -> StoredState | None:
    """None if the file is missing or damaged. A disk that fails to read it raises OSError."""
    try:
        return StoredState.read(file)
    except UNREADABLE as error:
        if isinstance(error, OSError) and not isinstance(error, FileNotFoundError):
            raise
        return None


def _claimed_digest(file: Path) -> str:
    """Return the digest of the state whose file has begun to arrive, or an empty string for any other file."""
    with contextlib.suppress(*UNREADABLE):
        if DIGEST.fullmatch(digest := read_header(file, MAX_HEADER_BYTES).metadata["digest"]):
            return digest
    return ""


def _move_leased(objects: Path, file: Path, lease: Lease) -> None:
    (objects / lease.name).touch(mode=0o600)
    if state := _header(file):
        _move_in(objects, state)
    else:
        replace_path(file, objects / partial_name(lease.digest))


def _move_in(objects: Path, state: StoredState) -> None:
    """Move a state's file into the objects. Of two files with the same state, an intact one stays."""
    target = objects / state_name(state.digest)
    if target.exists() and (target.samefile(state.path) or is_intact(target, state.digest)):
        remove_file(state.path)
    else:
        replace_path(state.path, target)
        sync_folder(objects)
