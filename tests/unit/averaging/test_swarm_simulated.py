"""Swarms under dozens of schedules of delay, loss, partition and death: one truth (I1), no token lost or counted
twice (I2), nobody waits for the dead (I3). The protocol is the real one, see simulation.py."""

import asyncio
import itertools
from collections.abc import Callable

import pytest
import torch

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.state import policy
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.config import RunConfig
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.network.wire.keys import Keypair
from tests.seeds import slow

pytestmark = pytest.mark.usefixtures("small_pieces")


@pytest.fixture
def layout() -> FragmentLayout:
    """Eleven blocks."""
    return fragment_layout(
        FragmentSpec(
            0,
            (0, 1),
            (
                TensorSpec("bias", (10,), needs_more_bits=True),
                TensorSpec("matrix", (64, 40), needs_more_bits=False),
            ),
        )
    )


def make_world(
    make_run: Callable[..., RunConfig],
    layout: FragmentLayout,
    keys: list[Keypair],
    count: int,
    bits: int = 4,
    **more: float,
) -> World:
    run = make_run({"total_tokens": 10**9}, bits=bits, tokens_per_round=1000 * count, max_round_s=20.0)
    world = World(run, layout, **more)  # type: ignore[arg-type]
    for key in keys[:count]:
        Peer(world, key)
    return world


def check_truth(world: World) -> None:
    """Of every version that two peers still stand at, there is one digest."""
    tips: dict[int, set[str]] = {}
    for peer in world.peers.values():
        if not peer.dead:
            tips.setdefault(peer.tip[0], set()).add(peer.tip[1])
    assert all(len(digests) == 1 for digests in tips.values()), tips


async def settle(world: World, *, limit_s: float = 120.0) -> list[Peer]:
    """Everybody stops training; wait until all that they have trained is in rounds that all of them have."""
    alive = [peer for peer in world.peers.values() if not peer.dead]
    for peer in alive:
        await peer.stop_training()
        peer.averager.begin_leaving()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + limit_s
    while any(any(p.averager.pending()) for p in alive) or len({p.tip for p in alive}) > 1:
        assert loop.time() < deadline, [(p.tip, p.averager.pending()) for p in alive]
        await asyncio.sleep(0.5)
    return alive


def held_by(peer: Peer, others: list[Peer]) -> int:
    """Tokens that die with a peer: its drift, and what is in commits that nobody else has seen yet."""
    applier = peer.averager._fragments[0].applier
    versions = range(1, peer.tip[0] + 1)
    histories = [other.averager._fragments[0].applier.history for other in others]
    known = {
        commit.hash for history in histories for version in versions if (commit := history.commit(version)) is not None
    }
    unseen = [
        commit
        for version in versions
        if (commit := applier.history.commit(version)) is not None and commit.hash not in known
    ]
    own = [c.tokens for commit in unseen for c in commit.contributors if commit.proposal.members[c.member] == peer.id]
    return peer.averager.pending()[0] + sum(own)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_two_that_stop_at_the_same_moment_make_one_version_of_what_they_have_left(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], seed: int
) -> None:
    """All that they know of each other is that nothing was left."""

    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 2, seed=seed)
        for peer in world.peers.values():
            peer.start()
        await asyncio.sleep(30)
        alive = await settle(world)
        await asyncio.sleep(2)
        assert all(status.leaving and not any(status.pending) for p in alive for status in p.alive().values())
        version, _, tokens = alive[0].tip
        for peer in alive:
            peer.learn(96)
        await asyncio.sleep(20)
        made = {(one.version, one.digest) for peer in alive for one in peer.rounds() if one.version > version}
        assert len(made) == len({number for number, _ in made}) > 0, "no version twice, not even for a while"
        assert {peer.tip[2] for peer in alive} == {tokens + 2 * 96}, "and nothing of it is left"

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("count", "bits"), [(1, 4), (5, 4), (3, 2), slow(2, 4), slow(3, 4)])
def test_without_faults_every_round_is_of_all(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], count: int, bits: int
) -> None:
    async def scenario() -> None:
        world = make_world(make_run, layout, keys, count, bits, seed=1)
        for peer in world.peers.values():
            peer.start()
        await asyncio.sleep(45)
        check_truth(world)
        alive = await settle(world)
        rounds = alive[0].rounds()
        assert len(rounds) >= 5
        full = [event for event in rounds if event.contributors == count]
        assert len(full) >= len(rounds) - 4, "but the first and the last, when not all have something to contribute"
        assert alive[0].tip[2] == sum(peer.trained for peer in alive)

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_lost_and_late_messages_lose_nothing(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], seed: int
) -> None:
    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 3 + seed % 3, seed=seed, loss=0.15, delay_s=0.25)
        for peer in world.peers.values():
            peer.start()
        for waited_s in itertools.count(10, 10):
            await asyncio.sleep(10)
            check_truth(world)
            if waited_s >= 60 and any(peer.tip[0] for peer in world.peers.values()):
                break
            assert waited_s < 300, "a round succeeds in spite of the losses"
        world.loss = 0.0
        alive = await settle(world)
        assert alive[0].tip[2] == sum(peer.trained for peer in alive), "committed is what was trained"
        assert alive[0].tip[0] >= 2

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_death_of_one_takes_no_more_than_what_it_held(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], seed: int
) -> None:
    """At any moment, in the middle of a round more often than not, an opener, a reducer or neither."""

    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 4, seed=seed)
        peers = list(world.peers.values())
        for peer in peers:
            peer.start()
        await asyncio.sleep(15 + seed * 0.61)
        victim = peers[seed % 4]
        held = held_by(victim, [peer for peer in peers if peer is not victim])
        committed_before = max(peer.tip[2] for peer in peers if peer is not victim)
        await victim.kill()
        died_at = asyncio.get_running_loop().time()
        while max(peer.tip[2] for peer in peers if peer is not victim) <= committed_before:
            assert asyncio.get_running_loop().time() - died_at < 60, "the others go on"
            await asyncio.sleep(0.5)
        alive = await settle(world)
        check_truth(world)
        lost = sum(peer.trained for peer in peers) - alive[0].tip[2]
        assert 0 <= lost <= held, "nothing twice, and nothing lost but what the dead one had not given"

    play(scenario())


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_a_parted_swarm_comes_together_and_loses_nothing(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], seed: int
) -> None:
    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 4, seed=seed)
        ids = list(world.peers)
        for peer in world.peers.values():
            peer.start()
        await asyncio.sleep(12 + seed * 0.53)
        world.part(ids[: 1 + seed % 2])
        await asyncio.sleep(20 + 2 * seed)
        world.heal()
        alive = await settle(world, limit_s=240)
        assert alive[0].tip[2] == sum(peer.trained for peer in alive), "committed is what was trained"

    play(scenario())


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_every_peer_has_credit_for_what_it_has_trained_and_all_agree(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], seed: int
) -> None:
    """One side of a parted swarm gives up its commits, one peer dies, and another one downloads the state."""

    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 4, seed=seed)
        peers = list(world.peers.values())
        for peer in peers:
            peer.start()
        await asyncio.sleep(15)
        world.part([peers[0].id])
        await asyncio.sleep(25)
        given_up = peers[0].tip
        world.heal()
        alive = await settle(world, limit_s=240)
        assert not alive[0].averager._fragments[0].applier.history.includes(given_up[0], given_up[1])
        await peers[1].kill()
        newcomer = Peer(world, keys[4])
        newcomer.start_beating()
        await asyncio.sleep(10)
        assert await newcomer.averager.sync_all() == 1
        for peer in (*alive, newcomer):
            [state] = peer.averager.states()
            assert state.credit == {peer.id: peer.trained for peer in peers}
            assert sum(state.credit.values()) == state.tokens

    play(scenario())


@pytest.mark.slow
def test_a_simulated_swarm_is_the_same_each_time(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair]
) -> None:
    tips = []

    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 3, seed=7, loss=0.1)
        for peer in world.peers.values():
            peer.start()
        await asyncio.sleep(30)
        tips.append([(peer.tip[0], peer.tip[2], peer.trained) for peer in world.peers.values()])

    play(scenario())
    play(scenario())
    assert tips[0] == tips[1]


def test_an_unretrieved_exception_fails_a_scenario_even_if_its_task_is_not_collected() -> None:
    tasks = []

    async def fail() -> None:
        raise ValueError("unread")

    async def scenario() -> None:
        tasks.append(asyncio.ensure_future(fail()))
        await asyncio.sleep(1)

    with pytest.raises(AssertionError, match=r"never retrieved.*unread"):
        play(scenario())


def test_unfinished_tasks_are_cancelled_with_their_scenario() -> None:
    """Also what begins at the end only: a loop that is closed over it would say so in the middle of another test."""
    ended, tasks = [], []

    async def second() -> None:
        try:
            await asyncio.sleep(1)
        finally:
            ended.append("second")

    async def first() -> None:
        try:
            await asyncio.sleep(1)
        finally:
            ended.append("first")
            tasks.append(asyncio.ensure_future(second()))

    async def scenario() -> None:
        tasks.append(asyncio.ensure_future(first()))

    play(scenario())
    assert ended == ["first", "second"] and all(task.cancelled() for task in tasks)


@pytest.mark.nightly
def test_surplus_peers_rotate(
    make_run: Callable[..., RunConfig],
    layout: FragmentLayout,
    keys: list[Keypair],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Four places for eight: each is in some rounds, and nothing is lost."""
    monkeypatch.setattr(policy, "MAX_MEMBERS", 4)

    async def scenario() -> None:
        world = make_world(make_run, layout, keys, 8, seed=1)
        for peer in world.peers.values():
            peer.start()
        for _ in range(5):
            await asyncio.sleep(10)
            check_truth(world)
        first = next(iter(world.peers.values()))
        history = first.averager._fragments[0].applier.history
        commits = [history.commit(version) for version in range(1, first.tip[0] + 1)]
        assert len(commits) > 8 and all(commit is not None and len(commit.proposal.members) <= 4 for commit in commits)
        places = {
            peer: sum(commit is not None and peer in commit.contributions for commit in commits) for peer in world.peers
        }
        assert min(places.values()) >= 1
        alive = await settle(world)
        assert alive[0].tip[2] == sum(peer.trained for peer in alive)

    play(scenario())


@pytest.mark.slow_repeats
@pytest.mark.parametrize("claimed", [0, 10**8])
def test_the_schedule_follows_what_all_have_trained_since_the_last_round(make_run, layout, keys, claimed):
    async def scenario():
        world = World(make_run({"total_tokens": 10**9}, tokens_per_round=100_000), layout, seed=1)
        peers = [Peer(world, key) for key in keys[:4]]
        for peer in peers:
            peer.start()
        if claimed:
            peers[3].averager.pending = lambda: [claimed]
        await asyncio.sleep(2)
        for _ in range(30):
            await asyncio.sleep(1)
            ahead = peers[0].averager.estimated_tokens() - sum(peer.trained for peer in peers)
            doubted = peers[3].trained if claimed else 0
            assert -3000 - doubted < ahead <= (100_000 if claimed else 1000)

    play(scenario())


def test_a_member_whitens_what_it_sends_and_keeps_no_drift(make_run, layout, keys):
    async def scenario():
        train = {"total_tokens": 10**9, "learning_rate": 10.0, "warmup_tokens": 0}  # the rate limits results
        run = make_run(train, whiten=True, bits=32, tokens_per_round=100)
        peer = Peer(World(run, layout, seed=1), keys[0])
        before = peer.parameters["matrix"].detach().clone()
        peer.parameters["matrix"].data.diagonal().add_(torch.linspace(1, 4, 40))
        peer.start(every_s=1000)
        peer.averager.trained(100)
        await asyncio.sleep(10)
        [state] = peer.averager.states()
        torch.testing.assert_close(layout.flatten(peer.parameters), state.weights)
        moved = (peer.parameters["matrix"] - before).diagonal()
        assert state.version == 1 and moved.min() > 0.9 * moved.max() > 0

    play(scenario())


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_two_peers_that_cannot_reach_each_other_contribute_through_the_others(make_run, layout, keys, seed):
    async def scenario():
        world = make_world(make_run, layout, keys, 4, seed=seed)
        peers = list(world.peers.values())
        world.parted.add(frozenset((peers[2].id, peers[3].id)))
        for peer in peers:
            peer.start()
        await asyncio.sleep(120)
        before = len(peers[0].rounds())
        await asyncio.sleep(120)
        rounds = peers[0].rounds()[before:]
        assert max(one.seconds for one in rounds) < 5 and any(one.contributors == 4 for one in rounds)
        await settle(world)
        assert peers[0].tip[2] == sum(peer.trained for peer in peers)

    play(scenario())
