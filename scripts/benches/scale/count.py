"""The monitor's count of large swarms, and the load on the busiest key of the DHT.

Every simulated peer runs the real `RecordTree` on a DHT that is a dictionary with expiring records. The swarm grows by
half at each refresh, and then 5 % of its peers are replaced every ten minutes. Records of the dead stay until they
expire, as in the real DHT. The count is `count_records`, as in `swarm monitor`.
"""

import argparse
import asyncio
import functools
import random
import statistics
from collections import Counter, defaultdict
from typing import Any

from benches import table as tables
from swarm.network.discovery.peer_count import count_records
from swarm.network.discovery.peer_directory import DHT_TTL_S, PUBLISHED_A_TTL
from swarm.network.discovery.peer_table import MAX_SLOWNESS
from swarm.network.discovery.record_tree import RecordTree

NAME = "count"
HELP = "the monitor's count of 1,000 to 40,000 simulated peers, and the load on the busiest key of the DHT"

KEY = "run/peers"
TTL_S = DHT_TTL_S * MAX_SLOWNESS
REFRESH_S = TTL_S / PUBLISHED_A_TTL
GROWTH, REPLACED_PER_S = 1.5, 0.05 / 600
STEADY_REFRESHES = 3


class SimulatedDht:
    def __init__(self, seed: int) -> None:
        self.now, self._rng = 0.0, random.Random(seed)
        self._records: defaultdict[str, dict[str, float]] = defaultdict(dict)
        """key -> peer id -> expiry"""
        self.peers: list[RecordTree] = []
        self.calls = Counter[str]()
        """reads and writes of each key in the last refresh"""

    async def entries(self, key: str) -> dict[str, str]:
        self.calls[key] += 1
        return {peer_id: "" for peer_id, expires in self._records.get(key, {}).items() if expires > self.now}

    async def _publish(self, peer_id: str, key: str, payload: str, *, ttl_s: float) -> bool:
        self.calls[key] += 1
        self._records[key][peer_id] = self.now + ttl_s
        return True

    def _newcomer(self) -> RecordTree:
        """It hears the depth from the peer that it joins through."""
        peer_id, hint = f"{self._rng.random()}", self._rng.choice(self.peers).depth if self.peers else 0
        return RecordTree(
            KEY,
            me=peer_id,
            entries=self.entries,
            publish=functools.partial(self._publish, peer_id),
            depth_hint=lambda: hint,
        )

    async def refresh(self, *, joining: int, dying: int = 0) -> None:
        """Each peer publishes and looks once, in the same order each time, spread over `REFRESH_S`."""
        self.calls.clear()
        for index in self._rng.sample(range(len(self.peers)), dying):
            self.peers[index] = self._newcomer()
        total = len(self.peers) + joining
        for index in range(total):
            self.now += REFRESH_S / total
            if index == len(self.peers):
                self.peers.append(self._newcomer())
            await self.peers[index].publish("", ttl_s=TTL_S)
            await self.peers[index].read_neighbors()


async def measure_size(dht: SimulatedDht, size: int, *, counts: int) -> dict[str, Any]:
    while len(dht.peers) < size:
        await dht.refresh(joining=min(size, max(8, int(len(dht.peers) * GROWTH))) - len(dht.peers))
    for _ in range(STEADY_REFRESHES):
        await dht.refresh(joining=0, dying=round(size * REPLACED_PER_S * REFRESH_S))
    busiest = max(dht.calls.values())
    found = [await count_records(KEY, dht.entries, rng=random.Random(seed)) for seed in range(counts)]
    return {
        "peers": size,
        "counts": counts,
        "mean": round(statistics.fmean(one.peers for one in found)),
        "worst_deviation": round(max(abs(one.peers / size - 1) for one in found), 4),
        "error_bar": round(statistics.fmean(one.error for one in found) / size, 4),
        "look_ups": max(one.look_ups for one in found),
        "busiest_key_calls": busiest,
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--peers", type=int, nargs="+", default=[1000, 10_000, 40_000], metavar="N", help="sizes")
    parser.add_argument("--counts", type=int, default=100, metavar="N", help="counts at each size (100)")
    parser.add_argument("--seed", type=int, default=0)


def measure(options: argparse.Namespace) -> dict[str, Any]:
    dht = SimulatedDht(options.seed)
    sizes, counts = ([300], 3) if options.quick else (sorted(options.peers), options.counts)
    return {"rows": [asyncio.run(measure_size(dht, size, counts=counts)) for size in sizes]}


def table(result: dict[str, Any]) -> str:
    header = ["peers", "mean count", "worst count", "error bar", "look-ups", f"busiest key, calls in {REFRESH_S:.0f} s"]
    return tables.markdown(
        header,
        [
            [
                f"{row['peers']:,}",
                f"{row['mean']:,}",
                f"{row['worst_deviation']:.1%} off",
                f"{row['error_bar']:.1%}",
                row["look_ups"],
                row["busiest_key_calls"],
            ]
            for row in result["rows"]
        ],
    )
