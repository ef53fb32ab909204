"""Records on a tree of keys, in a DHT that is a dictionary: whoever comes and goes, no record grows with the swarm, and
neighbors find each other."""

import asyncio
import random
from collections import Counter, defaultdict

import pytest

from swarm.network.discovery.record_tree import (
    MAX_DEPTH,
    MAX_NEIGHBORS,
    MIN_NEIGHBORS,
    OTHER_DEPTH_EVERY,
    RecordTree,
    hash_bits,
    settled_depth,
)

KEY = "run-000000000000/peers"


class Records:
    """All that a DHT is to a neighborhood: entries under keys, by writer, that expire."""

    def __init__(self) -> None:
        self.now = 0.0
        self._kept: defaultdict[str, dict[str, tuple[str, float]]] = defaultdict(dict)
        self.reads: Counter[str] = Counter()

    async def entries(self, key: str) -> dict[str, str]:
        self.reads[key] += 1
        return self.under(key)

    def under(self, key: str) -> dict[str, str]:
        return {peer: payload for peer, (payload, expires) in self._kept[key].items() if expires > self.now}

    def sizes(self) -> dict[str, int]:
        return {key: size for key in list(self._kept) if (size := len(self.under(key)))}

    def peer(self, name: str) -> RecordTree:
        async def publish(key: str, payload: str, *, ttl_s: float) -> bool:
            self._kept[key][name] = (payload, self.now + ttl_s)
            return True

        return RecordTree(KEY, me=name, entries=self.entries, publish=publish)


class Swarm:
    def __init__(self, seed: int = 0) -> None:
        self.dht, self.peers, self.rng = Records(), {}, random.Random(seed)  # type: ignore[var-annotated]

    def join(self, *numbers: int) -> None:
        self.peers |= {f"peer {number}": self.dht.peer(f"peer {number}") for number in numbers}

    async def refresh(self, times: int = 1) -> None:
        """Everybody publishes and looks, one after the other in some order, every 15 s."""
        for _ in range(times):
            self.dht.now += 15.0
            for name in self.rng.sample(sorted(self.peers), len(self.peers)):
                await self.peers[name].publish("here", ttl_s=60.0)
                await self.peers[name].read_neighbors()

    async def seen(self, name: str) -> set[str]:
        return set(await self.peers[name].read_neighbors())


def test_a_small_swarm_is_one_record_and_one_read() -> None:
    async def scenario() -> None:
        swarm = Swarm()
        swarm.join(*range(30))
        await swarm.refresh(2)
        assert swarm.dht.sizes() == {KEY: 30}
        assert await swarm.seen("peer 3") == set(swarm.peers)
        swarm.dht.reads.clear()
        await swarm.refresh(OTHER_DEPTH_EVERY)
        assert swarm.dht.reads[KEY] == OTHER_DEPTH_EVERY * 30
        assert sum(swarm.dht.reads.values()) == (OTHER_DEPTH_EVERY + 1) * 30, "and now and then one elsewhere"
        swarm.join(*range(MAX_NEIGHBORS))
        await swarm.refresh(5)
        assert swarm.dht.sizes() == {KEY: MAX_NEIGHBORS}
        assert {peer.depth for peer in swarm.peers.values()} == {0}

    asyncio.run(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_sequential_joins_keep_records_small(seed: int) -> None:
    async def scenario() -> None:
        swarm = Swarm(seed)
        for number in range(300):
            swarm.join(number)
            newcomer = swarm.peers[f"peer {number}"]
            await newcomer.read_neighbors()
            await newcomer.publish("here", ttl_s=60.0)
            if number % 20 == 0:
                await swarm.refresh()
                assert max(swarm.dht.sizes().values()) <= MAX_NEIGHBORS + 20
        await swarm.refresh(12)
        assert max(swarm.dht.sizes().values()) <= MAX_NEIGHBORS
        assert KEY not in swarm.dht.sizes() and sum(swarm.dht.sizes().values()) == 300
        for name in ("peer 0", "peer 150", "peer 299"):
            depth = swarm.peers[name].depth
            near = {other for other in swarm.peers if hash_bits(other)[:depth] == hash_bits(name)[:depth]}
            assert near <= await swarm.seen(name), "all its neighbours"

    asyncio.run(scenario())


@pytest.mark.slow
def test_many_at_the_same_moment_spread_out_by_themselves() -> None:
    async def scenario() -> None:
        swarm = Swarm()
        swarm.join(*range(250))
        for peer in swarm.peers.values():
            await peer.publish("here", ttl_s=60.0)
        assert swarm.dht.sizes() == {KEY: 250}
        await swarm.refresh(6)
        assert max(swarm.dht.sizes().values()) <= MAX_NEIGHBORS

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_newcomer_finds_its_neighbors_under_an_empty_root() -> None:
    async def scenario() -> None:
        swarm = Swarm()
        swarm.join(*range(250))
        await swarm.refresh(8)
        swarm.join(999)
        seen = await swarm.seen("peer 999")
        assert len(seen) > MAX_NEIGHBORS // 4
        depth = swarm.peers["peer 999"].depth
        assert depth in {swarm.peers[name].depth for name in seen - {"peer 999"}}
        swarm.dht.reads.clear()
        await swarm.seen("peer 999")
        assert 3 <= len(swarm.dht.reads) <= 4, "from then on around it, and one elsewhere"

    asyncio.run(scenario())


@pytest.mark.slow
def test_records_merge_when_the_swarm_shrinks() -> None:
    async def scenario() -> None:
        swarm = Swarm()
        swarm.join(*range(250))
        await swarm.refresh(8)
        swarm.peers = {name: swarm.peers[name] for name in list(swarm.peers)[:12]}
        await swarm.refresh(10)
        assert swarm.dht.sizes() == {KEY: 12}
        assert await swarm.seen("peer 3") == set(swarm.peers)

    asyncio.run(scenario())


def test_lone_peer_stays_at_the_root() -> None:
    async def scenario() -> None:
        dht = Records()
        alone = dht.peer("me")
        assert await alone.read_neighbors() == {} and alone.depth == 0
        assert len(dht.reads) == MAX_DEPTH + 1
        dht.reads.clear()
        for _ in range(OTHER_DEPTH_EVERY * MAX_DEPTH):
            await alone.read_neighbors()
        assert len(dht.reads) == MAX_DEPTH + 1, "by and by it looks everywhere"
        assert dht.reads[KEY] == OTHER_DEPTH_EVERY * MAX_DEPTH == 4 * (sum(dht.reads.values()) - dht.reads[KEY])
        assert await alone.publish("me", ttl_s=60.0) and await alone.read_neighbors() == {"me": "me"}

    asyncio.run(scenario())


@pytest.mark.slow
def test_strays_at_the_root_find_the_others_by_and_by() -> None:
    async def scenario() -> None:
        swarm = Swarm()
        swarm.join(*range(250))
        await swarm.refresh(8)
        swarm.join(998, 999)
        for name in ("peer 998", "peer 999"):  # each has found the other one at the root, and so looks no further
            await swarm.peers[name].publish("here", ttl_s=60.0)
        for name in ("peer 998", "peer 999"):
            await swarm.peers[name].read_neighbors()
        assert swarm.peers["peer 998"].depth == 0
        await swarm.refresh(OTHER_DEPTH_EVERY * 5)
        assert swarm.peers["peer 998"].depth > 0 and KEY not in swarm.dht.sizes()

    asyncio.run(scenario())


def test_small_swarm_uses_the_released_keys() -> None:
    peer = Records().peer("me")
    assert peer.key_at(0) == KEY and peer.key_at(3) == f"{KEY}/{hash_bits('me')[:3]}"


# -- at which depth a peer's record belongs --


def names(count: int, seed: int = 0) -> list[str]:
    return [f"peer {seed} {number}" for number in range(count)]


def test_places_are_bits_that_follow_from_the_id_alone() -> None:
    places = [hash_bits(name) for name in names(500)]
    assert all(len(each) == MAX_DEPTH and set(each) <= {"0", "1"} for each in places)
    assert hash_bits("peer 0 0") == places[0] and len(set(places)) > 490
    assert 200 < sum(each[0] == "1" for each in places) < 300


def by_prefix(depths: dict[str, int]) -> dict[str, list[str]]:
    """Prefix -> who has its record there."""
    found: dict[str, list[str]] = {}
    for peer, depth in depths.items():
        found.setdefault(hash_bits(peer)[:depth], []).append(peer)
    return found


def on_the_way(me: str, homes: dict[str, list[str]]) -> dict[int, list[str]]:
    """Whom a peer finds under each prefix of its own place."""
    return {
        depth: [peer for peer in homes.get(hash_bits(me)[:depth], []) if peer != me] for depth in range(MAX_DEPTH + 1)
    }


def settle(depths: dict[str, int], times: int = 12) -> dict[str, int]:
    """Everybody looks and moves a few times, at the same moment each time."""
    for _ in range(times):
        homes = by_prefix(depths)
        depths = {me: settled_depth(hash_bits(me), on_the_way(me, homes), depth=depths[me]) for me in depths}
    return depths


@pytest.fixture(scope="module")
def settled() -> dict[str, int]:
    """500 who have come at the same moment, and found nobody."""
    return settle(dict.fromkeys(names(500), 0), times=5)


@pytest.mark.slow
def test_no_record_is_large_once_a_swarm_has_settled(settled: dict[str, int]) -> None:
    assert max(len(inside) for inside in by_prefix(settled).values()) <= MAX_NEIGHBORS
    assert settle(settled, times=1) == settled, "and nobody moves any more"


@pytest.mark.parametrize("count", [1, 2, MAX_NEIGHBORS])
def test_a_small_swarm_keeps_one_record(count: int) -> None:
    assert set(settle(dict.fromkeys(names(count), 0), times=2).values()) == {0}


def test_a_swarm_that_shrinks_comes_together_again_and_all_can_be_found(settled: dict[str, int]) -> None:
    left = settle({peer: settled[peer] for peer in names(40)})
    assert max(left.values()) <= 1
    for me in left:
        seen = {peer for inside in on_the_way(me, by_prefix(left)).values() for peer in inside}
        assert len(seen) >= MIN_NEIGHBORS - 1, "its neighbours, whatever depth they live at"


def test_a_newcomer_goes_where_most_are(settled: dict[str, int]) -> None:
    me = names(501)[-1]
    depth = settled_depth(hash_bits(me), on_the_way(me, by_prefix(settled)), depth=0)
    assert depth in {settled[peer] for peer in settled if hash_bits(peer)[:3] == hash_bits(me)[:3]}
    assert settled_depth(hash_bits(me), {}, depth=3) == 0, "who finds nobody is at the root"


def test_deeper_peers_are_weighted_by_their_depth() -> None:
    me = "me"
    deep = {3: [f"neighbour {number}" for number in range(10)]}
    assert settled_depth(hash_bits(me), deep, depth=0) == 1, "8 times 10 are too many for the root, 4 times are not"
    assert settled_depth(hash_bits(me), {**deep, 1: deep[3]}, depth=0) == 1, (
        "who has moved is counted once, where it is"
    )


def test_depth_does_not_oscillate_at_the_split_size() -> None:
    for seed in range(5):
        depths = settle(dict.fromkeys(names(MAX_NEIGHBORS + 1, seed), 0), times=4)
        assert settle(depths, times=2) == depths
