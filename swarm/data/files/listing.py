"""Lists folders and matches patterns. Many parts of a start need the files of its text, and share one listing."""

import contextlib
import fnmatch
import glob
import os
import stat
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from itertools import dropwhile
from pathlib import Path
from typing import Any, NamedTuple

ANY_FOLDERS = "**"

_known: dict[Hashable, Any] | None = None
"""Global, since other threads open the text too."""


class FileStatus(NamedTuple):
    size: int
    modified_ns: int


@contextlib.contextmanager
def listing_once(earlier: Mapping[Hashable, Any] = frozendict()) -> Iterator[None]:
    """Examine each folder and file only once within the block, so that later changes are not seen. Call `end_listing`
    at a question or a pause, during which the user may edit the folder.

    `earlier` has results of `remember` that need not be computed again."""
    global _known
    if _known is not None:
        yield
        return
    _known = dict(earlier)
    try:
        yield
    finally:
        end_listing()


def end_listing() -> None:
    """End `listing_once` before its block does."""
    global _known
    _known = None


def is_listing_once() -> bool:
    return _known is not None


def remember[T](key: Hashable, compute: Callable[[], T]) -> T:
    """Return `compute()`, which within `listing_once` is called once for each key."""
    known = _known
    if known is None:
        return compute()
    if key not in known:
        known[key] = compute()
    result: T = known[key]
    return result


def file_status(path: Path) -> FileStatus | None:
    """The size and modification time of a file. None for anything but a file or a link to one."""

    def read() -> FileStatus | None:
        try:
            found = os.stat(path)
        except OSError, ValueError:
            return None
        return FileStatus(found.st_size, found.st_mtime_ns) if stat.S_ISREG(found.st_mode) else None

    return remember(str(path), read)


def file_size(path: Path) -> int:
    """The size of a file, or 0 if it has gone, which its reader reports."""
    return status.size if (status := file_status(path)) else 0


def real_folder(folder: str) -> str:
    """The folder's path without links, as `os.path.realpath` gives it."""
    return remember(("real", folder), lambda: os.path.realpath(folder))


def real_file(path: Path) -> str:
    """The file's path without links. `os.path.realpath` would examine all parent folders again for each file."""
    if path.info.is_symlink():
        return os.path.realpath(path)
    return os.path.join(real_folder(os.path.dirname(path)), path.name)


def match_paths(top: Path, pattern: str, may_enter: Callable[[Path], bool]) -> Iterator[Path]:
    """Matching files and folders below `top`, possibly with duplicates. Hidden ones need a pattern that starts with a
    dot.

    `may_enter`: whether `**` may descend into a folder."""
    return _matches(top, Path(pattern).parts, may_enter)


def is_open(folder: Path) -> bool:
    return os.access(folder, os.R_OK | os.X_OK)


def _matches(top: Path, parts: Sequence[str], may_enter: Callable[[Path], bool]) -> Iterator[Path]:
    first, *rest = parts
    found: Iterator[Path]
    if first == ANY_FOLDERS:
        rest = list(dropwhile(lambda name: name == ANY_FOLDERS, rest)) or ["*"]
        found = _folders_from(top, may_enter)
    elif glob.has_magic(first):
        entries = _entries(top)
        names = entries if first == "*" else fnmatch.filter(entries, first)
        found = (entries[name] for name in names if first.startswith(".") or not name.startswith("."))
    else:
        found = filter(os.path.lexists, [top / first])
    if not rest:
        yield from found
        return
    for folder in found:
        yield from _matches(folder, rest, may_enter)


def _entries(folder: Path) -> dict[str, Path]:
    """Return a folder's entries by name. The `info` of these paths knows their type without asking the system again."""

    def read() -> dict[str, Path]:
        try:
            return {path.name: path for path in folder.iterdir()}
        except OSError:
            return {}

    return remember(("entries", str(folder)), read)


def _folders_from(top: Path, may_enter: Callable[[Path], bool]) -> Iterator[Path]:
    """`top` and the folders below it, each once, since links can form cycles. Links come last."""
    starts = [top] if os.path.isdir(top) else []
    seen = set()
    for start in starts:  # grows by the links that are found
        waiting = [start]
        while waiting:
            folder = waiting.pop()
            real = real_folder(str(folder))
            if real in seen or not is_open(folder) or not may_enter(folder):
                continue
            seen.add(real)
            entries = _entries(folder)
            names = sorted(name for name, path in entries.items() if path.info.is_dir() and not name.startswith("."))
            starts += [entries[name] for name in names if entries[name].info.is_symlink()]
            waiting += [entries[name] for name in reversed(names) if not entries[name].info.is_symlink()]
            yield folder
