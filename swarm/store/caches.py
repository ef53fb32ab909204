"""The collector's rules for weights that can be computed or downloaded again. garbage.py has those for states.

    cache/bases/DIGEST-SOURCE.safetensors       a quantised fragment of a base
    cache/from-swarm/NAME/                      the download of a command, which holds NAME.lock while it runs
    runs/ID/received-from-peers/.NAME.partial   the chunks of a base that have arrived

What cannot be deleted now stays for the next collection.
"""

import contextlib
import os
import time
from collections.abc import Collection
from pathlib import Path

from filelock import FileLock

from swarm.host.files import remove_file, remove_folder

BASES = Path("cache", "bases")
DOWNLOADS = Path("cache", "from-swarm")
OTHER_BASES_BYTES = 10_000_000_000
"""For the cached bases that are not in use"""
ABANDONED_S = 7 * 86_400
"""A download that has not advanced, or a lease that has not been renewed, is kept for this long"""


def base_digest_of(file: Path) -> str:
    """The digest that a cached base should have."""
    return file.name.partition("-")[0]


def unused_bases(home: Path, in_use: Collection[str]) -> dict[Path, int]:
    """The bytes that the deletion of each would free, the least recently used first. `in_use` are digests. A file to
    which a run has a hard link takes no space of its own."""
    stats: dict[Path, os.stat_result] = {}
    for file in (home / BASES).glob("*.safetensors"):
        with contextlib.suppress(OSError):
            if base_digest_of(file) not in in_use and (stat := file.stat()).st_nlink == 1:
                stats[file] = stat
    return {file: stats[file].st_size for file in sorted(stats, key=lambda file: stats[file].st_mtime)}


def thin_out_bases(home: Path, in_use: Collection[str], lacking_bytes: float) -> int:
    """Delete unused bases until that many bytes are freed, and the rest is within its limit. Returns their bytes."""
    sizes = unused_bases(home, in_use)
    excess = max(lacking_bytes, sum(sizes.values()) - OTHER_BASES_BYTES)
    freed = 0
    for file, size in sizes.items():
        if freed < excess and drop_file(file):
            freed += size
    return freed


def clear_unfinished(folder: Path) -> None:
    """Delete the bases that a killed peer was writing. The caller holds the lock of the home folder."""
    for file in folder.glob(".*.tmp"):
        drop_file(file)


def partial_beside(path: Path) -> Path:
    """Where the chunks of a file wait that is not a state."""
    return path.with_name(f".{path.name}.partial")


def thin_out_partials(folder: Path) -> None:
    """Delete the chunks of files that are abandoned, or have come from elsewhere, as by a link to another run's."""
    needless = {partial_beside(path) for path in folder.glob("[!.]*")}
    for file in folder.glob(".*.partial"):
        if file in needless or is_abandoned(file):
            drop_file(file)


def thin_out_downloads(parent: Path) -> None:
    """Delete the abandoned downloads of commands."""
    for folder in parent.glob("*/"):
        if is_abandoned(folder):
            with contextlib.suppress(OSError), FileLock(f"{folder}.lock", mode=0o600, timeout=0):
                drop_download(folder)


def is_abandoned(path: Path) -> bool:
    """A write into a file does not change the time of its folder, so the files in a folder count too."""
    try:
        return all(time.time() - one.stat().st_mtime > ABANDONED_S for one in (path, *path.rglob("*")))
    except OSError:
        return False


def drop_download(folder: Path) -> None:
    """The caller holds its lock, or is the only one who knows the folder."""
    remove_folder(folder)


def drop_file(file: Path) -> bool:
    """Returns whether it is gone."""
    with contextlib.suppress(OSError):
        remove_file(file)
    return not file.exists()
