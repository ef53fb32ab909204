"""Changes several entries of a folder together, even if the process is killed.

    .pending/delete/NAME     NAME is to be deleted
    .pending/replace/NAME    the new content of the file or folder NAME
    .pending/append/NAME     the next numbered subfolder of NAME

The changes are prepared elsewhere and synced. Renaming them to `.pending` commits them. Each later step removes its own
instruction, so whoever finds that folder can finish the work.
"""

import contextlib
import shutil
from collections.abc import Mapping
from pathlib import Path

from filelock import FileLock

from swarm.host.files import remove_file, remove_folder, replace_path, sync_folder, when_not_in_use

PENDING_FOLDER = ".pending"
LOCK_FILE = ".pending.lock"
LOCK_TIMEOUT_S = 60.0


class Transaction:
    """Changes several files of a folder together. `scratch` is a new folder on the same file system as `folder`.
    Methods raise OSError."""

    def __init__(self, folder: Path, scratch: Path) -> None:
        self._folder = folder
        self._scratch = scratch

    def delete(self, target: Path) -> None:
        self._slot("delete", target).touch()

    def write(self, target: Path, content: bytes) -> None:
        _write(self._slot("replace", target), content)

    def replace_numbered(self, target: Path, files: Mapping[str, bytes]) -> None:
        """Make a folder with these files the only subfolder of `target`."""
        for name, content in files.items():
            _write(self._slot("replace", target) / next_numbered(target).name / name, content)

    def append(self, target: Path, files: Mapping[str, bytes]) -> None:
        for name, content in files.items():
            _write(self._slot("append", target) / name, content)

    def commit(self) -> None:
        for path in [*self._scratch.rglob("*"), self._scratch]:
            sync_folder(path)  # it syncs a file in the same way
        with _lock(self._folder):
            _apply(self._folder)
            replace_path(self._scratch, self._folder / PENDING_FOLDER)
            sync_folder(self._folder)
            _apply(self._folder)

    def _slot(self, action: str, target: Path) -> Path:
        (self._scratch / action).mkdir(parents=True, exist_ok=True)
        return self._scratch / action / target.name


def finish_pending(folder: Path) -> None:
    """Finish a committed transaction, or wait for the process that is doing so."""
    with contextlib.suppress(OSError):  # a folder that cannot be written can still be read
        if (folder / PENDING_FOLDER).exists():
            with _lock(folder):
                _apply(folder)


def numbered_folders(folder: Path) -> list[Path]:
    """The subfolders whose names are numbers, in ascending order."""
    if not folder.is_dir():
        return []
    numbered = (path for path in folder.iterdir() if is_numbered(path) and path.is_dir())
    return sorted(numbered, key=lambda path: int(path.name))


def is_numbered(path: Path) -> bool:
    return path.name.isascii() and path.name.isdigit()


def next_numbered(folder: Path) -> Path:
    last = max((int(path.name) for path in numbered_folders(folder)), default=0)
    return folder / f"{last + 1:06d}"


def _append_numbered(folder: Path, source: Path) -> Path:
    """Move `source` into `folder` under the next number, and return its new path."""
    folder.mkdir(exist_ok=True)
    target = next_numbered(folder)
    sync_folder(source)
    replace_path(source, target)
    sync_folder(folder)
    return target


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(mode=0o600)
    file.write_bytes(content)


def _apply(folder: Path) -> None:
    pending = folder / PENDING_FOLDER
    if not pending.exists():
        return
    for source in sorted(pending.glob("append/*")):
        _append_numbered(folder / source.name, source)
    for marker in sorted(pending.glob("delete/*")):
        remove_folder(folder / marker.name)
        remove_file(folder / marker.name)
        remove_file(marker)
    for source in sorted(pending.glob("replace/*")):
        remove_folder(folder / source.name)  # a rename cannot replace a folder that has content
        replace_path(source, folder / source.name)
    sync_folder(folder)
    when_not_in_use(lambda: shutil.rmtree(pending))


def _lock(folder: Path) -> FileLock:
    return FileLock(folder / LOCK_FILE, mode=0o600, timeout=LOCK_TIMEOUT_S)
