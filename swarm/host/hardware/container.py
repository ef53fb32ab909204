"""The memory and the cores that this process may use, within the limits of its container, service or batch job.

Linux enforces these limits through control groups, which `psutil` and torch do not see. A limit of any enclosing group
counts, in version 1 or 2. A container that cannot see its own group's path has that group at the top.
"""

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path

lazy import psutil

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
_MEMORY_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.high", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
"""A limit, the usage, and the prefix of the keys in memory.stat"""


def total_bytes() -> int:
    """The main memory of the system, or the container's limit if that is lower."""
    return min([int(psutil.virtual_memory().total), *(limit for limit, _ in _memory_limits())])


def available_bytes() -> int:
    """The free main memory of the system, or of the container if that has less."""
    rooms = (max(0, limit - used) for limit, used in _memory_limits())
    return min([int(psutil.virtual_memory().available), *rooms])


def cpu_quota() -> float:
    """The CPU time that the container may use, in cores. It is infinite without a quota."""
    quotas = [math.inf]
    for group in _groups("cpu"):
        for names in ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]:
            with contextlib.suppress(OSError, ValueError):  # no quota is `max`, or -1
                quota, period = map(int, " ".join((group / name).read_text() for name in names).split())
                if quota > 0:
                    quotas.append(quota / period)
    return min(quotas)


def usable_cores() -> int:
    """The logical cores that this process can keep busy."""
    return max(1, int(min(os.process_cpu_count() or 1, cpu_quota())))


def limit_threads() -> None:
    """Keep the libraries' threads within a CPU quota, beyond which the kernel suspends all of them. Call it before
    importing the libraries. A value that the user has set stays."""
    if math.isfinite(cpu_quota()) and usable_cores() < (psutil.cpu_count(logical=False) or math.inf):
        for name in "OMP_NUM_THREADS", "RAYON_NUM_THREADS", "TORCHINDUCTOR_COMPILE_THREADS":
            os.environ.setdefault(name, str(usable_cores()))


def _memory_limits() -> Iterator[tuple[int, int]]:
    """Each limit with the bytes that count against it, except for the file cache, which the kernel frees."""
    for group in _groups("memory"):
        for limit_name, used_name, prefix in _MEMORY_FILES:
            with contextlib.suppress(OSError, ValueError):  # no limit is `max`
                limit, used = (int((group / name).read_text()) for name in (limit_name, used_name))
                counts = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
                yield limit, used - sum(int(counts.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))


def _groups(controller: str) -> list[Path]:
    """The folders of this process's control groups and of those that enclose them."""
    folders = []
    with contextlib.suppress(OSError, ValueError):
        for line in OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                top = CGROUPS / controller if controllers else CGROUPS
                own = Path(path.lstrip("/"))
                folders += [top / group for group in (own, *own.parents)]
    return folders
