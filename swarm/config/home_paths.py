"""Lets a home folder move. Its files name what swarm has saved in it by whole paths, and these then lead elsewhere.

Such a model, file of rows or reward is named by its digest. So whichever home folder has that name has that content.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

RUN_FILES = "run-files"
"""Folder in the home folder"""
_SAVED = re.compile(r"[^\n]*[/\\]((?:models|rows|rewards)[/\\](?:[^/\\]*-)?[0-9a-f]{12}\b[^/\\]*)([/\\].*)?")


def in_home(document: Any, home: Path) -> Any:
    """A string, or a document of JSON values, with the paths that what is saved in `home` has now."""

    def moved(path: str, entry: str, rest: str) -> str:
        here = (home / entry).absolute()
        has_moved = here.exists() and Path(path).expanduser() != Path(f"{here}{rest}")
        return f"{here.as_posix()}{rest}" if has_moved else path

    return _with_saved_paths(document, moved)


def without_home(document: Any) -> Any:
    """The document with the paths of what is saved in a home folder relative to that."""
    return _with_saved_paths(document, lambda path, entry, rest: entry + rest)


def _with_saved_paths(value: Any, change: Callable[[str, str, str], str]) -> Any:
    """`change` gets each such path, its entry in the home folder, and the rest."""
    if isinstance(value, dict):
        return {key: _with_saved_paths(item, change) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_saved_paths(item, change) for item in value]
    if isinstance(value, str) and (found := _SAVED.fullmatch(value)):
        entry, rest = (part.replace("\\", "/") for part in found.groups(""))
        return change(value, entry, rest)
    return value
