"""Which checkpoints to keep: the newest ones, and older ones at growing distances, within a disk budget.

Three checkpoints a minute apart are no way back from a mistake that is noticed the next morning. So the first
checkpoint of each of the last ten-minute periods, hours and days is kept as well. Periods without a checkpoint do not
count, so a long pause deletes nothing.
"""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Sequence
from pathlib import Path

from swarm.train.storage import checkpoint, state_file
from swarm.train.storage.checkpoint import KEPT_CHECKPOINTS

PERIODS = ((3600, 12), (86_400, 14), (600, 6))
"""(seconds, number of periods kept). With little room, one of each is kept in this order, then a second, and so on"""
DISK_SHARE = 0.1
"""of the room that is free or taken by checkpoints"""
MAX_DISK_BYTES = 20 * 10**9


def checkpoints_to_keep(times: Sequence[float], sizes: Sequence[int], budget_bytes: int) -> set[int]:
    """Indices of the checkpoints to keep, given when each was written and its bytes, oldest first. The newest
    `KEPT_CHECKPOINTS` are kept even if they exceed the budget."""
    kept = set(range(len(times))[-KEPT_CHECKPOINTS:])
    tiers = [_period_starts(times, period_s)[:count] for period_s, count in PERIODS]
    for index in itertools.chain.from_iterable(itertools.zip_longest(*tiers)):
        if index is not None and sum(sizes[i] for i in kept | {index}) <= budget_bytes:
            kept.add(index)
    return kept


def _period_starts(times: Sequence[float], period_s: int) -> list[int]:
    """The index of the first checkpoint in each period, newest first."""
    periods = itertools.groupby(range(len(times)), lambda index: times[index] // period_s)
    return [next(indices) for _, indices in periods][::-1]


def thin_out(folder: Path) -> None:
    """Delete the checkpoints in `folder` that are not to be kept. Raises OSError."""
    paths = checkpoint.all_checkpoints(folder)
    sizes = [checkpoint_bytes(path) for path in paths]
    budget_bytes = min(MAX_DISK_BYTES, int(DISK_SHARE * (state_file.free_bytes(folder) + sum(sizes))))
    kept = checkpoints_to_keep([path.stat().st_mtime for path in paths], sizes, budget_bytes)
    for index, path in enumerate(paths):
        if index not in kept:
            shutil.rmtree(path, ignore_errors=True)


def checkpoint_bytes(path: Path) -> int:
    return sum(file.stat().st_size for file in path.iterdir())
