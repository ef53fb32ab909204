"""Checks of paths that come from the network, by the rules of both POSIX and Windows.

On Windows, a backslash separates folders, `C:x` leaves any folder that it is joined to, `nul.txt` is a device, and
looking at a share logs in to its server. A user's own files on Linux and macOS may have such names all the same.
"""

import posixpath
import re
from pathlib import Path, PurePosixPath, PureWindowsPath

from swarm.errors import ConfigError
from swarm.host.system import IS_WINDOWS
from swarm.units import printable

_DEVICE = re.compile(r"(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9\xb9\xb2\xb3]) *(\.|$)", re.IGNORECASE)
_SHARE = re.compile(r"[/\\]([/\\]|\?\?)")
"""The pattern also matches the prefixes of device paths"""
_WINDOWS_ROOT = re.compile(r"[A-Za-z]:[/\\]|[~.\\]\\")


def is_file_name(name: str) -> bool:
    """Whether `folder / name` is an ordinary file directly in `folder`, on every system."""
    return bool(name) and not re.search(r'[/\\*?"<>|\x00-\x1f]', name) and not _is_reserved(name)


def leaves_folder(pattern: str) -> bool:
    """Whether a path that should be relative leads elsewhere."""
    path = PureWindowsPath(pattern)
    return bool(path.anchor) or pattern.startswith("~") or ".." in path.parts or not may_look_up(pattern)


def may_look_up(path: str) -> bool:
    """Whether this system can test for the path without contacting another computer or opening a device."""
    if not IS_WINDOWS:
        return True
    return not _SHARE.match(path) and not any(map(_is_reserved, _components(path)))


def is_local_folder(path: Path) -> bool:
    return may_look_up(str(path)) and path.is_dir()


def names_below_root(pattern: str) -> tuple[str, ...]:
    """The components of a pattern below its drive, its share, ~, / or the current folder, which `..` cannot leave.
    Raises ConfigError for one that this system reserves."""
    names = _components(pattern)
    if IS_WINDOWS and any(map(_is_reserved, names)):
        raise ConfigError(
            f"the run's files {printable(pattern)} cannot be read here",
            why="Windows reserves a name in this path",
            do="ask the run's owner to rename it",
        )
    return names


def _components(pattern: str) -> tuple[str, ...]:
    if IS_WINDOWS or _WINDOWS_ROOT.match(pattern):
        path = PureWindowsPath(pattern)
        pattern = "/".join(path.parts[1:] if path.anchor else path.parts)
    return PurePosixPath(posixpath.normpath("/" + pattern.removeprefix("~"))).parts[1:]


def _is_reserved(name: str) -> bool:
    """A colon names a drive or a stream, and Windows drops final dots and spaces."""
    return ":" in name or name.endswith((".", " ")) or _DEVICE.match(name) is not None
