"""Expands glob patterns, following symbolic links without looping."""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Iterator
from itertools import dropwhile, takewhile
from pathlib import Path

ANY_FOLDERS = "**"
EVERYTHING_BELOW = "**/*"


def split_pattern(pattern: str) -> tuple[Path, str]:
    """(the path before the first wildcard, the rest): "/a/b/*/c.txt" -> ("/a/b", "*/c.txt")."""
    parts = Path(pattern).parts
    fixed = list(takewhile(lambda name: not glob.has_magic(name), parts))
    return Path(*fixed), os.path.join("", *parts[len(fixed) :])


def match_paths(top: Path, pattern: str, may_enter: Callable[[Path], bool]) -> Iterator[Path]:
    """Matching files and folders below `top`, possibly with duplicates. Hidden ones need a pattern that starts with a
    dot.

    `may_enter`: whether `**` may descend into a folder."""
    parts = Path(pattern).parts
    if ANY_FOLDERS not in parts:
        yield from (top / name for name in glob.glob(pattern, root_dir=top))
        return
    at = parts.index(ANY_FOLDERS)
    rest = tuple(dropwhile(lambda name: name == ANY_FOLDERS, parts[at:])) or ("*",)
    starts = match_paths(top, os.path.join(*parts[:at]), may_enter) if at else [top]
    for start in starts:
        for folder in _folders_from(start, may_enter):
            yield from match_paths(folder, os.path.join(*rest), may_enter)


def _folders_from(top: Path, may_enter: Callable[[Path], bool]) -> Iterator[Path]:
    """`top` and the folders below it, each once, since links can form cycles. Links come last."""
    starts, seen = [str(top)], set()
    for start in starts:  # grows by the links that are found
        for folder, names, _ in os.walk(start):
            real = os.path.realpath(folder)
            if real in seen or not may_enter(Path(folder)):
                names.clear()
                continue
            seen.add(real)
            names[:] = sorted(name for name in names if not name.startswith("."))
            starts += [path for path in (os.path.join(folder, name) for name in names) if os.path.islink(path)]
            yield Path(folder)
