"""The disk space of folders. Frozen bases share files through hard links, which count once."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path


def existing_folder(path: Path) -> Path:
    """The folder `path`, or its nearest parent that exists."""
    return next(filter(os.path.isdir, (path.expanduser().absolute() / "file").parents), Path())


def folder_bytes(paths: Iterable[Path], *, exclusive: bool = False) -> int:
    """The size of these folders and files. With `exclusive`, count only the space that deleting them would free."""
    links = defaultdict[tuple[int, int], list[os.stat_result]](list)
    for path in paths:
        below = (Path(parent, name) for parent, _, names in os.walk(path) for name in names)
        for file in below if os.path.isdir(path) else [path]:
            with contextlib.suppress(OSError):  # a running peer replaces files
                stat = os.lstat(file)
                links[stat.st_dev, stat.st_ino].append(stat)
    return sum(found[0].st_size for found in links.values() if not exclusive or len(found) >= found[0].st_nlink)
