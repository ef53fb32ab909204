"""Counting peers from the records on the tree, and the load that the tree puts on single keys."""

import asyncio
import random
from collections import defaultdict

import pytest
from benches.scale.count import KEY, SimulatedDht

from simulators.simulated_swarm import play
from swarm.network.discovery.peer_count import MAX_COUNT_LOOK_UPS, count_records
from swarm.network.discovery.record_tree import MAX_NEIGHBORS, RecordTree, hash_bits, key_of_prefix


def records(num_peers, depths):
    """Each peer has a record at each of the depths that `depths(number)` names."""
    stored = defaultdict(set)
    for number in range(num_peers):
        for depth in depths(number):
            stored[key_of_prefix(KEY, hash_bits(f"peer {number}")[:depth])].add(f"peer {number}")
    return stored


def count(stored, *, seed=0, delay_s=lambda key: 0.0, **options):
    """Returns the count, and the seconds that it took on a simulated clock."""
    found = []

    async def read(key):
        await asyncio.sleep(delay_s(key))
        return stored.get(key, ())

    async def scenario():
        clock = asyncio.get_running_loop().time
        began = clock()
        found.extend([await count_records(KEY, read, rng=random.Random(seed), **options), clock() - began])

    play(scenario())
    return found


@pytest.mark.parametrize(
    ("num_peers", "depths"),
    [
        (0, lambda n: [0]),
        (1, lambda n: [0]),
        (64, lambda n: [0]),
        (70, lambda n: [0, 1]),
        (1000, lambda n: [4 + n % 2]),
        (2000, lambda n: [6] if n % 50 else [0, 6]),
    ],
)
def test_small_swarms_are_counted_exactly_and_peers_with_two_records_once(num_peers, depths):
    found, _ = count(records(num_peers, depths))
    assert (found.peers, found.error, len(found.peer_ids)) == (num_peers, 0, num_peers)
    assert found.look_ups <= (35 if num_peers <= 64 else 215)


def test_a_large_swarm_is_estimated_within_its_error_bar():
    stored = records(10_000, lambda n: [(7, 8, 8, 9)[n % 4]] + [0] * (n % 100 == 0))
    counts = [count(stored, seed=seed)[0] for seed in range(10)]
    assert all(abs(one.peers - 10_000) < 1000 and 0 < one.error < 1000 for one in counts)
    assert sum(abs(one.peers - 10_000) <= one.error for one in counts) >= 9
    assert max(one.look_ups for one in counts) < 400


def test_records_under_a_key_of_other_peers_do_not_count_and_look_ups_are_bounded():
    class Everywhere(dict):
        def get(self, key, default):
            return {"peer 0", "peer 1", "peer 2"}

    found, _ = count(Everywhere())
    assert found.peers == 3 and found.look_ups <= MAX_COUNT_LOOK_UPS


def test_slow_keys_widen_the_error_bar_and_a_silent_dht_gives_no_count():
    stored = records(1000, lambda n: [5])
    found, took_s = count(stored, delay_s=lambda key: 1.0, timeout_s=5.5)
    assert took_s == pytest.approx(5.5) and 0 < found.error < 300 and abs(found.peers - 1000) <= found.error
    assert count(stored, delay_s=lambda key: 1e6) == [None, pytest.approx(30.0)]
    assert count({KEY: None})[0] is None, "a failed look-up is not an empty key"


@pytest.mark.slow
def test_no_key_is_read_or_written_by_everybody_while_peers_come_and_go():
    async def scenario():
        dht = SimulatedDht(0)
        for joining in (40, 40, 60, 100, 160, 200, 0, 0):
            await dht.refresh(joining=joining)
        await dht.refresh(joining=0, dying=30)
        assert KEY not in dht.calls and max(dht.calls.values()) <= 4 * MAX_NEIGHBORS
        assert 0 < sum(peer.is_first_below(0) for peer in dht.peers) <= 2 * MAX_NEIGHBORS, "these keep the run config"
        assert all(300 < peer.estimated_peers < 1200 for peer in dht.peers[::10])
        assert (await count_records(KEY, dht.entries, rng=random.Random(0))).peers == 630, "the dead have not expired"

    asyncio.run(scenario())


@pytest.mark.parametrize(("num_peers", "depth", "hint"), [(5, 0, 9), (5, 0, 16), (300, 3, 1), (300, 3, 12)])
def test_a_wrong_depth_hint_costs_only_look_ups(num_peers, depth, hint):
    stored = records(num_peers, lambda n: [depth])

    async def entries(key):
        return dict.fromkeys(stored.get(key, ()), "")

    async def publish(key, payload, *, ttl_s):
        return False

    tree = RecordTree(KEY, me="me", entries=entries, publish=publish, depth_hint=lambda: hint)
    asyncio.run(tree.publish("", ttl_s=60.0))
    assert set(asyncio.run(tree.read_neighbors())) == stored[key_of_prefix(KEY, hash_bits("me")[:depth])]
    assert abs(tree.depth - depth) <= (1 if depth else 0)
    before = tree.depth
    stored.clear()
    assert asyncio.run(tree.read_neighbors()) == {} and tree.depth == before, "an outage sends nobody to the root"
