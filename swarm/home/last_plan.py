"""What a run's folder says about the memory plan of the peer's last start."""

import contextlib
import json
import re
from typing import NamedTuple

from swarm.home.run_store import RunStore
from swarm.units import parse_bytes
from swarm.version import VERSION

_SIZE = "[0-9.]+ [kMGT]B"


class MemoryLimits(NamedTuple):
    main_bytes: int
    gpu_bytes: int
    """0 without a GPU"""


def needed_memory(store: RunStore) -> str:
    """The memory of the last plan, such as `3.6 GB of memory`; empty if it is unknown."""
    found = re.search(rf"[,;] needs ({_SIZE})([\w. ]*)", _last_plan(store))
    return f"{found[1]} of memory{found[2]}" if found else ""


def limits_before_upgrade(store: RunStore) -> MemoryLimits | None:
    """The limits of the last start, as rounded in its table. None once a plan of this version has fitted."""
    if store.fitted_version.read_text() == VERSION:
        return None
    limits = dict(re.findall(rf"(?m)^(main|GPU) memory +{_SIZE} +of ({_SIZE})", _last_plan(store)))
    if "main" not in limits:
        return None
    return MemoryLimits(parse_bytes(limits["main"]), parse_bytes(limits.get("GPU", "0")))


def _last_plan(store: RunStore) -> str:
    text = ""
    with contextlib.suppress(OSError), store.events.path.open("rb") as events:
        for line in events:
            if b'"name": "memory"' in line:
                with contextlib.suppress(ValueError, KeyError):  # a line that a full disk has cut
                    text = json.loads(line)["text"]
    return text
