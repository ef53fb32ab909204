"""File operations that differ between systems: replacing, deleting, syncing, mapping, and private permissions.

Windows refuses to replace or delete a file while any program has it open, and to rename a folder that contains such a
file. Virus scanners and commands such as `swarm status` open files for a moment, so these operations are repeated.
"""

import contextlib
import errno
import os
import secrets
import shutil
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Literal

from swarm.errors import DiskFull, HomeError
from swarm.host import system

IN_USE_S = 10.0
"""How long Windows may refuse an operation before that is an error"""
IN_USE_POLL_S = 0.05
BINARY: int = getattr(os, "O_BINARY", 0)
"""Without this flag, `os.read` and `os.write` on Windows change line ends"""
TENSOR_BACKEND: Literal["pread", "mmap"] = "pread" if system.IS_WINDOWS else "mmap"
"""How safetensors reads files that are replaced or deleted while their tensors live, which a mapping would prevent"""
_position_lock = threading.Lock()
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}

type Content = bytes | Iterable[bytes | memoryview]
"""A large file can come in parts"""


def when_not_in_use[T](operation: Callable[[], T]) -> T:
    """Run a file operation, on Windows repeatedly until no other program is in its way. Raises OSError."""
    deadline = time.monotonic() + IN_USE_S
    while True:
        try:
            return operation()
        except PermissionError:
            if not system.IS_WINDOWS or time.monotonic() >= deadline:
                raise
        time.sleep(IN_USE_POLL_S)


def read_file(path: Path) -> bytes:
    """The content of a file that another process may be replacing. Raises OSError."""
    if system.IS_WINDOWS and path.is_dir():  # Windows reports that as a lack of permission
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    return when_not_in_use(path.read_bytes)


def replace_path(source: Path, target: Path) -> None:
    """Rename a file or folder atomically. `target` may be an existing file. Raises OSError."""
    when_not_in_use(lambda: os.replace(source, target))


def remove_file(path: Path) -> None:
    """Delete a file if it exists. Raises OSError."""
    when_not_in_use(lambda: path.unlink(missing_ok=True))


def remove_folder(path: Path) -> None:
    """Delete as much of a folder as possible. Anything but a folder is left alone."""
    if system.IS_WINDOWS and path.is_dir():
        with contextlib.suppress(OSError):
            when_not_in_use(lambda: shutil.rmtree(path))
    shutil.rmtree(path, ignore_errors=True)


def sync_folder(path: Path) -> None:
    """Write a folder's entries, or a file, to the disk. A rename survives a loss of power only after that. Windows
    cannot open a folder in this way, and syncs only files that are open for writing."""
    if system.IS_WINDOWS and path.is_dir():
        return
    descriptor = when_not_in_use(lambda: os.open(path, os.O_RDWR if system.IS_WINDOWS else os.O_RDONLY))
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read bytes at an offset, as `os.pread` does, on all systems. Several threads may call it, but none may write
    meanwhile."""
    if not system.IS_WINDOWS:
        return os.pread(descriptor, size, offset)
    with _position_lock:
        position = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, offset, os.SEEK_SET)
        try:
            return os.read(descriptor, size)
        finally:
            os.lseek(descriptor, position, os.SEEK_SET)


def open_deletable(path: Path) -> int:
    """Open a file for reading, such that Windows too lets it be deleted meanwhile. Raises OSError."""
    if sys.platform == "win32":
        import _winapi
        import msvcrt

        share_all = 0x7  # FILE_SHARE_READ, FILE_SHARE_WRITE and FILE_SHARE_DELETE
        handle = when_not_in_use(
            lambda: _winapi.CreateFile(str(path), _winapi.GENERIC_READ, share_all, 0, _winapi.OPEN_EXISTING, 0, 0)
        )
        return msvcrt.open_osfhandle(handle, os.O_RDONLY | os.O_NOINHERIT)
    return os.open(path, os.O_RDONLY)


def open_private(path: str | Path, flags: int) -> int:
    """Open a file as `os.open` does, in binary mode. A file that it creates can be opened only by this user. Raises
    OSError."""
    if sys.platform == "win32":
        from swarm.host.windows_api import create_private_file

        with contextlib.suppress(FileExistsError):
            create_private_file(Path(path))
    return os.open(path, flags | BINARY, 0o600)


def create_temporary(folder: Path, *, prefix: str = ".", mode: int = 0o600) -> tuple[int, Path]:
    """Create a file whose name ends in .tmp, and return its descriptor and path. On Windows, it inherits its folder's
    permissions if `mode` lets others read it. Raises OSError."""
    if sys.platform == "win32" and not mode & 0o077:
        from swarm.host.windows_api import create_private_file

        path = folder / f"{prefix}{secrets.token_hex(4)}.tmp"
        create_private_file(path)
        return when_not_in_use(lambda: os.open(path, os.O_WRONLY | BINARY)), path
    descriptor, name = tempfile.mkstemp(prefix=prefix, suffix=".tmp", dir=folder)  # O_EXCL, 0600
    if not system.IS_WINDOWS:
        with contextlib.suppress(OSError):  # some file systems have no modes
            os.fchmod(descriptor, mode)
    return descriptor, Path(name)


def others_may_read(path: Path) -> bool:
    """Whether the mode of a file allows other users access. Modes say nothing about that on Windows."""
    return not system.IS_WINDOWS and bool(stat.S_IMODE(path.stat().st_mode) & 0o077)


def atomic_write(path: Path, content: Content, *, mode: int = 0o600) -> None:
    """Write a file with this mode. A crash, a kill or a full disk leaves either the old file or the new one, whole.

    Raises HomeError; the old file is then unchanged, and no other one is left."""
    write_together({path: content}, mode=mode)


def write_together(files: Mapping[Path, Content], *, mode: int = 0o600) -> None:
    """Write each file as `atomic_write` does, such that a full disk leaves all as they were."""
    temporaries: dict[Path, Path] = {}
    created: list[Path] = []
    try:
        for path, content in files.items():
            descriptor, temporaries[path] = create_temporary(path.parent, prefix=f".{path.name}.", mode=mode)
            with os.fdopen(descriptor, "wb") as file:
                file.writelines([content] if isinstance(content, bytes) else content)
                file.flush()
                os.fsync(file.fileno())
        for path in [one for one in files if not os.path.lexists(one)]:  # first, since only a new name needs space
            replace_path(temporaries[path], path)
            del temporaries[path]
            created.append(path)
        for path in list(temporaries):
            replace_path(temporaries[path], path)
            del temporaries[path]
        created.clear()
        for path in files:
            sync_folder(path.parent)
    except OSError as error:
        raise explain_os_error(error, f"cannot write {path}") from None
    finally:
        for leftover in [*temporaries.values(), *created]:
            with contextlib.suppress(PermissionError):  # the next start deletes a temporary file
                remove_file(leftover)


def is_disk_full(error: OSError) -> bool:
    return error.errno in _FULL


def explain_os_error(error: OSError, what: str) -> HomeError:
    if is_disk_full(error):
        return DiskFull(f"{what}: the disk is full", why=str(error.strerror), do="free space, then try again")
    if system.IS_WINDOWS and error.errno == errno.EACCES:
        why = "another program has the file open, or its permissions forbid it"
        return HomeError(what, why=why, do="close that program, or choose another folder: --home DIR")
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        why = "permission denied"
        do = "change its permissions, or choose another folder: --home DIR"
        return HomeError(what, why=f"{error.strerror}: {why}", do=do)
    if error.errno in (errno.ENOTDIR, errno.EEXIST):
        return HomeError(what, why=f"{error.filename} is not a folder", do="choose another folder: --home DIR")
    return HomeError(what, why=str(error.strerror or error), do="choose another folder: --home DIR")
