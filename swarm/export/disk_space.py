"""Checks the free disk space before an export, which would otherwise fail only after minutes."""

import shutil
from collections import Counter
from pathlib import Path

from swarm.errors import DiskFull
from swarm.host.hardware.disk_use import existing_folder
from swarm.units import format_bytes


def check_disk_space(*needs: tuple[Path, float], do: str = "free some space, or export to another disk") -> None:
    """Raise DiskFull unless all (path, bytes) fit at the same time. The paths need not exist yet."""
    by_disk = Counter[int]()
    for path, num_bytes in needs:
        folder = existing_folder(path)
        disk = folder.stat().st_dev
        free = shutil.disk_usage(folder).free
        by_disk[disk] += int(num_bytes)
        if by_disk[disk] > free:
            why = f"the export needs {format_bytes(by_disk[disk])} on that disk, and {format_bytes(free)} are free"
            raise DiskFull(f"there is not enough space in {folder}", why=why, do=do)
