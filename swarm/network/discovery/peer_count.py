"""Counts the peers of a run from their records in the DHT, with a bounded number of look-ups.

Records lie on a binary tree of keys (record_tree.py). The count follows 64 paths from the root: one for each 6-bit
prefix, continued with random bits. A record at depth d is on a random path with probability 2^-d, so it stands for 2^d
peers (a Horvitz-Thompson estimate). A peer that has just moved has two records, and counts only at the upper one.

The paths cover the tree completely down to depth 6, so the count is exact up to about 2,000 peers. Beyond that, the
spread between the paths gives the error bar.
"""

import asyncio
import math
import random
import statistics
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from swarm.network.discovery.record_tree import MAX_DEPTH, hash_bits, key_of_prefix

COVERED_DEPTH = 6
NUM_PATHS = 2**COVERED_DEPTH
NUM_PILOTS = 2
"""Paths that are read to the full depth. The others end at the first empty key below the records found so far"""
MAX_COUNT_LOOK_UPS = 2 * NUM_PATHS - 1 + NUM_PATHS * (MAX_DEPTH - COVERED_DEPTH)
PARALLEL_LOOK_UPS = 24
COUNT_S = 30.0
MIN_PATHS = 8
"""The minimum number of complete paths for an estimate of their variance"""

ReadPeers = Callable[[str], Awaitable[Collection[str] | None]]
"""Returns the ids of the peers with a record under a key, or None if the look-up failed."""


@dataclass(frozen=True)
class PeerCount:
    peers: int
    error: int
    """Half the width of the 95 % confidence interval, or 0 if the count is exact"""
    look_ups: int
    peer_ids: frozenset[str]
    """The peers of the records that were read. They are all peers if the count is exact"""


async def count_records(
    key: str, read: ReadPeers, *, rng: random.Random, timeout_s: float = COUNT_S
) -> PeerCount | None:
    """Count the peers on the tree below `key`. Paths that fail or are not finished after `timeout_s` are left out,
    which widens the error bar. Returns None if too few remain."""
    walk = _TreeWalk(key, read)
    rest = MAX_DEPTH - COVERED_DEPTH
    paths = [f"{first:0{COVERED_DEPTH}b}{rng.getrandbits(rest):0{rest}b}" for first in range(NUM_PATHS)]
    rng.shuffle(paths)  # so that the paths that finish in time are a random sample
    try:
        await asyncio.wait_for(walk.follow_all(paths), timeout_s)
    except TimeoutError:
        pass
    finally:
        walk.cancel()
    if len(walk.estimates) < MIN_PATHS:
        return None
    is_exact = len(walk.estimates) == NUM_PATHS and walk.deepest <= COVERED_DEPTH
    standard_error = statistics.stdev(walk.estimates) / math.sqrt(len(walk.estimates))
    return PeerCount(
        peers=max(round(statistics.fmean(walk.estimates)), len(walk.peer_ids)),
        error=0 if is_exact or not walk.deepest else max(1, math.ceil(2 * standard_error)),
        look_ups=walk.look_ups,
        peer_ids=frozenset(walk.peer_ids),
    )


class _TreeWalk:
    def __init__(self, key: str, read: ReadPeers) -> None:
        self._key = key
        self._read = read
        self._found: dict[str, asyncio.Task[set[str] | None]] = {}
        """The look-ups by prefix, because paths share their upper keys"""
        self._slots = asyncio.Semaphore(PARALLEL_LOOK_UPS)
        self.estimates: list[int] = []
        """One for each complete path"""
        self.peer_ids: set[str] = set()
        self.deepest = self.look_ups = 0

    async def follow_all(self, paths: list[str]) -> None:
        await asyncio.gather(*(self._follow(path, MAX_DEPTH) for path in paths[:NUM_PILOTS]))
        await asyncio.gather(*(self._follow(path, self.deepest + 1) for path in paths[NUM_PILOTS:]))

    async def _follow(self, path: str, depth: int) -> None:
        """Read the keys of a path down to `depth`, and further while they have records."""
        levels = list(await asyncio.gather(*(self._at(path[:level]) for level in range(min(depth, MAX_DEPTH) + 1))))
        while levels[-1] and len(levels) <= MAX_DEPTH:
            levels.append(await self._at(path[: len(levels)]))
        estimate, above = 0, set[str]()
        for level, peers in enumerate(levels):
            if peers is None:
                return
            estimate += len(peers - above) << level
            above |= peers
        self.estimates.append(estimate)

    def _at(self, prefix: str) -> asyncio.Task[set[str] | None]:
        if prefix not in self._found:
            self._found[prefix] = asyncio.create_task(self._look_up(prefix))
        return self._found[prefix]

    async def _look_up(self, prefix: str) -> set[str] | None:
        async with self._slots:
            self.look_ups += 1
            found = await self._read(key_of_prefix(self._key, prefix))
        if found is None:
            return None
        # anybody can write under any key, and a record in the wrong place would stand for many peers
        peers = {peer_id for peer_id in found if hash_bits(peer_id).startswith(prefix)}
        self.peer_ids |= peers
        self.deepest = max(self.deepest, len(prefix) if peers else 0)
        return peers

    def cancel(self) -> None:
        for task in self._found.values():
            task.cancel()
