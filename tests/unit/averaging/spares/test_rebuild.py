"""The swarm waits for the holder of a trained fragment of which no copy is left. At the start of a run, or if it is
asked for, the fragment is made anew from its neighbors instead, and all who hold it then agree.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from simulators.faults.files import SimulatedStart
from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.spares import last_holders, rebuild
from swarm.averaging.spares.keeper import SpareKeeper
from swarm.averaging.spares.rebuild import interpolate_blocks, of_block
from swarm.averaging.state import policy
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.config import AccessConfig, LoraConfig, RunConfig
from swarm.errors import StateError
from swarm.events import Warning
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.network.wire.keys import Keypair
from tests.seeds import slow
from tests.unit.averaging.partial import until
from tests.unit.averaging.spares.test_keeper import make_disk

MakeRun = Callable[..., RunConfig]


def block(number: int) -> tuple[TensorSpec, ...]:
    return (
        TensorSpec(f"h.{number}.bias", (10,), needs_more_bits=True),
        TensorSpec(f"h.{number}.matrix", (40, 30), needs_more_bits=False),
    )


SPECS = (
    FragmentSpec(0, (0, 1), (TensorSpec("embed", (50,), needs_more_bits=True), *block(0))),
    FragmentSpec(1, (1, 2), block(1)),
    FragmentSpec(2, (2, 4), (*block(2), *block(3), TensorSpec("norm", (7,), needs_more_bits=True))),
)
LAYOUTS: tuple[FragmentLayout, ...] = tuple(map(fragment_layout, SPECS))


@pytest.fixture(autouse=True)
def small_pieces(no_threads: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "MIN_PART_BLOCKS", 1)


# -- what it is made of ---------------------------------------------------------------------------------------------


def tensors(*numbers: int, fill: float | None = None) -> dict[str, torch.Tensor]:
    return {
        f"h.{n}.{name}": torch.full(shape, float(n) if fill is None else fill)
        for n in numbers
        for name, shape in (("bias", (3,)), ("matrix", (2, 3)))
    }


def inside(number: int) -> dict[str, torch.Tensor]:
    return of_block(tensors(number), "h", number)


def test_a_block_s_tensors_are_those_under_its_own_number() -> None:
    named = {"h.1.a": torch.ones(1), "h.11.a": torch.ones(2), "h.1.h.1.b": torch.ones(3), "other.h.1.a": torch.ones(4)}
    assert {name: len(values) for name, values in of_block(named, "h", 1).items()} == {"a": 1, "h.1.b": 3}


def test_a_single_block_becomes_the_mean_of_its_neighbors() -> None:
    made = interpolate_blocks(tensors(1, fill=9.0), "h", (1, 2), {0: inside(0), 2: inside(2)})
    assert set(made) == {"h.1.bias", "h.1.matrix"} and all(torch.all(values == 1.0) for values in made.values())


def test_several_blocks_lie_evenly_between_them() -> None:
    made = interpolate_blocks(tensors(2, 3, 4, fill=9.0), "h", (2, 5), {1: inside(1), 5: inside(5)})
    assert [made[f"h.{n}.matrix"].mean().item() for n in (2, 3, 4)] == [2.0, 3.0, 4.0]


@pytest.mark.parametrize(("span", "neighbor", "value"), [((0, 2), 2, 2.0), ((2, 4), 1, 1.0)])
def test_at_the_ends_there_is_one_neighbor(span: tuple[int, int], neighbor: int, value: float) -> None:
    made = interpolate_blocks(tensors(*range(*span), fill=9.0), "h", span, {neighbor: inside(neighbor)})
    assert all(torch.all(values == value) for values in made.values())


def test_tensor_without_a_neighbor_keeps_its_initial_value() -> None:
    start = {**tensors(1, fill=9.0), "embed": torch.full((4,), 5.0), "h.1.odd": torch.full((2,), 7.0)}
    start["h.1.bias"] = torch.full((4,), 6.0)  # of another shape than its neighbors'
    made = interpolate_blocks(start, "h", (1, 2), {0: inside(0), 2: inside(2)})
    assert made["embed"].tolist() == [5.0] * 4 and made["h.1.odd"].tolist() == [7.0] * 2
    assert made["h.1.bias"].tolist() == [6.0] * 4 and torch.all(made["h.1.matrix"] == 1.0)
    assert interpolate_blocks(start, "h", (1, 2), {}) == start


@settings(max_examples=50, deadline=None)
@given(st.integers(0, 5), st.integers(1, 5), st.integers(0, 3), st.integers(0, 3), st.integers(0, 2**30))
def test_every_value_lies_between_its_neighbors(first: int, length: int, gap: int, far: int, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    before, after = first, first + gap + length + far + 1
    near = {number: {"w": torch.randn(20, generator=generator)} for number in (before, after)}
    span = (first + gap + 1, first + gap + 1 + length)
    made = interpolate_blocks({f"h.{n}.w": torch.zeros(20) for n in range(*span)}, "h", span, near)
    low = torch.minimum(near[before]["w"], near[after]["w"]) - 1e-6
    high = torch.maximum(near[before]["w"], near[after]["w"]) + 1e-6
    assert all(torch.all((low <= made[f"h.{n}.w"]) & (made[f"h.{n}.w"] <= high)) for n in range(*span))


# -- in a swarm -----------------------------------------------------------------------------------------------------


def make_peer(world: World, key: Keypair, holds: Collection[int], **options: object) -> Peer:
    return Peer(world, key, holds, specs=SPECS, initial_model=SimulatedStart(), **options)


def make_swarm(
    make_run: MakeRun,
    keys: list[Keypair],
    stages: Collection[Collection[int]],
    *,
    has_owner: bool = False,
    **more: float,
) -> tuple[World, list[Peer]]:
    run = make_run({"total_tokens": 10**9}, bits=8, tokens_per_round=2000, max_round_s=20.0)
    run = replace(run, access=AccessConfig(keys[0].peer_id, "invite") if has_owner else None)
    world = World(run, *LAYOUTS, **more)  # type: ignore[arg-type]
    peers = [make_peer(world, key, holds) for key, holds in zip(keys, stages, strict=False)]
    for peer in peers:
        peer.start()
    return world, peers


def joining(world: World, key: Keypair, holds: Collection[int], *, rebuilds: bool = True, **options: object) -> Peer:
    peer = make_peer(world, key, holds, **options)
    peer.averager.last_holders.rebuilds = rebuilds
    for other in list(world.peers.values()):
        if other is not peer and not other.dead:
            peer.hear(other.id, other.status())
    peer.start_beating()
    return peer


def words(peer: Peer) -> str:
    return "\n".join(event.text for event in peer.events if isinstance(event, Warning))


def weights(peer: Peer, fragment: int) -> dict[str, torch.Tensor]:
    [state] = [state for state in peer.averager.states() if state.fragment == fragment]
    return {name: values.clone() for name, values in LAYOUTS[fragment].views(state.weights)}


async def settled(peers: list[Peer]) -> None:
    """Nothing is trained while a fragment is missing, and soon nothing is pending."""
    for peer in peers:
        if not peer.dead:
            await peer.stop_training()
    await asyncio.sleep(30)


@pytest.mark.slow
def test_middle_fragment_is_rebuilt_with_a_warning(make_run: MakeRun, keys: list[Keypair]) -> None:
    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=1)
        await asyncio.sleep(30)
        await peers[1].kill()
        await settled(peers)
        newcomer = joining(world, keys[4], (1,))
        assert await newcomer.averager.sync_all() == 0
        assert newcomer.averager.rebuilt == [1]
        assert "FRAGMENT 1 WAS LOST AND IS REBUILT FROM ITS NEIGHBOURS" in words(newcomer)
        fewest = min(peers[0].tip_of(0)[2], peers[2].tip_of(2)[2])
        version, _, tokens = newcomer.tip_of(1)
        assert (version, tokens) == (0, fewest // 2)
        made, low, high = weights(newcomer, 1), weights(peers[0], 0), weights(peers[2], 2)
        for name in ("bias", "matrix"):
            assert torch.equal(made[f"h.1.{name}"], low[f"h.0.{name}"] * 0.5 + high[f"h.2.{name}"] * 0.5)
            parameter = newcomer.parameters[f"h.1.{name}"].detach()
            assert torch.allclose(parameter, made[f"h.1.{name}"], atol=1e-5), "its working weights move there"
        [state] = newcomer.averager.states()
        assert not any(buffer.any() for buffer in state.buffers)
        newcomer.start()
        await asyncio.sleep(40)
        assert newcomer.tip_of(1)[0] > 0 and newcomer.tip_of(1)[2] > tokens, "rounds go on"

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("lost", "kept"), [(0, "embed"), slow(2, "norm")])
def test_at_the_ends_what_is_in_no_block_starts_again(
    make_run: MakeRun, keys: list[Keypair], lost: int, kept: str
) -> None:
    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=2)
        await asyncio.sleep(30)
        await peers[lost].kill()
        await settled(peers)
        newcomer = joining(world, keys[4], (lost,))
        start = weights(newcomer, lost)
        await newcomer.averager.sync_all()
        made, near = weights(newcomer, lost), weights(peers[1], 1)
        assert torch.equal(made[kept], start[kept])
        for number in range(*SPECS[lost].blocks):
            assert torch.equal(made[f"h.{number}.matrix"], near["h.1.matrix"])

    play(scenario())


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_peers_that_rebuild_at_the_same_moment_end_with_one_history(
    make_run: MakeRun, keys: list[Keypair], seed: int
) -> None:
    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=seed)
        await asyncio.sleep(30)
        await peers[1].kill()
        if seed % 2 == 0:
            await settled(peers)  # or the neighbors move on meanwhile, and what is rebuilt differs
        newcomers = [joining(world, key, (1,)) for key in keys[4:6]]
        first = asyncio.create_task(newcomers[0].averager.sync_all())
        await asyncio.sleep(3.0 * (seed % 2))
        await asyncio.gather(first, newcomers[1].averager.sync_all())
        assert all(peer.averager.rebuilt == [1] for peer in newcomers)
        if seed % 2 == 0:
            assert len({peer.tip_of(1) for peer in newcomers}) == 1, "the same heads make the same state"
        for peer in newcomers:
            peer.start()
        await asyncio.sleep(30)
        for peer in newcomers:
            await peer.stop_training()
        await asyncio.sleep(30)
        assert len({peer.tip_of(1) for peer in newcomers}) == 1
        assert newcomers[0].tip_of(1)[0] > 2
        assert any(event.contributors == 2 for event in newcomers[0].rounds())

    play(scenario())


@pytest.mark.slow
def test_rebuild_waits_for_a_holder_that_returns_in_time(make_run: MakeRun, keys: list[Keypair]) -> None:
    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=5)
        await asyncio.sleep(30)
        world.part([peers[1].id])
        await settled(peers)
        newcomer = joining(world, keys[4], (1,))
        world.part([peers[1].id])
        newcomer.heard.pop(peers[1].id, None)
        task = asyncio.create_task(newcomer.averager.sync_all())
        await asyncio.sleep(rebuild.LOST_AFTER_S / 2)
        assert not task.done()
        world.heal()
        newcomer.hear(peers[1].id, peers[1].status())
        assert await task == 1, "downloaded"
        assert newcomer.tip_of(1) == peers[1].tip_of(1) and not newcomer.averager.rebuilt
        assert "LOST" not in words(newcomer)

    play(scenario())


@pytest.mark.nightly
def test_the_old_state_wins_when_it_comes_back_with_more_tokens(make_run: MakeRun, keys: list[Keypair]) -> None:
    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=6)
        await asyncio.sleep(60)
        await settled(peers)
        old = peers[1].tip_of(1)
        world.part([peers[1].id])
        newcomer = joining(world, keys[4], (1,))
        world.part([peers[1].id])
        newcomer.heard.pop(peers[1].id, None)
        await newcomer.averager.sync_all()
        assert newcomer.averager.rebuilt == [1]
        newcomer.start()
        await asyncio.sleep(20)
        assert newcomer.tip_of(1)[2] < old[2]
        newcomer.averager.context.trusted = {peers[1].id}  # a peer of an open run follows no stranger
        await newcomer.stop_training()
        world.heal()
        await asyncio.sleep(30)
        assert newcomer.tip_of(1) == peers[1].tip_of(1)
        assert newcomer.tip_of(1)[2] >= old[2]

    play(scenario())


def test_a_run_that_begins_has_lost_nothing(make_run: MakeRun, keys: list[Keypair]) -> None:
    async def scenario() -> None:
        world, _ = make_swarm(make_run, keys, ((0,), (2,)), seed=7)
        newcomer = joining(world, keys[4], (1,))
        began = asyncio.get_running_loop().time()
        assert await newcomer.averager.sync_all() == 0
        assert asyncio.get_running_loop().time() - began < 1.0 and not newcomer.averager.rebuilt
        newcomer.averager._fragments[1].applier.start_is_valid = False
        with pytest.raises(StateError, match="no peer holds fragment 1"):
            await newcomer.averager.sync_all()

    play(scenario())


@pytest.mark.slow
def test_a_copy_on_anybody_s_disk_is_better_than_a_rebuilt_state(
    make_run: MakeRun, keys: list[Keypair], tmp_path: Path
) -> None:
    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=8)
        await asyncio.sleep(30)
        [state] = peers[1].averager.states()
        await peers[1].kill()
        disk = make_disk(tmp_path)
        disk._numels = {index: layout.numel for index, layout in enumerate(LAYOUTS)}
        disk.write(state)
        keeper = joining(world, keys[3], (0,), spare_store=disk)
        await keeper.averager.sync_all()
        keeper.start()
        await asyncio.sleep(3)
        newcomer = joining(world, keys[4], (1,))
        assert await newcomer.averager.sync_all() == 1
        assert newcomer.tip_of(1) == (state.version, state.digest, state.tokens)
        assert not newcomer.averager.rebuilt

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("key", "value"), [("source", "somebody/model"), slow("lora", LoraConfig())])
def test_weights_that_the_run_began_with_are_nearer_than_any_neighbor(
    key: str, value: object, make_run: MakeRun, keys: list[Keypair], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fine-tuning run: its start is in no checkpoint of ours, but on the hub; or its adapters begin as nothing."""

    async def scenario() -> None:
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=9)
        object.__setattr__(world.run.model, key, value)
        await asyncio.sleep(30)
        await peers[1].kill()
        await settled(peers)
        newcomer = joining(world, keys[4], (1,))
        start = weights(newcomer, 1)
        await newcomer.averager.sync_all()
        assert "STARTS AGAIN FROM THE RUN'S OWN WEIGHTS" in words(newcomer)
        assert all(torch.equal(values, start[name]) for name, values in weights(newcomer, 1).items())
        assert newcomer.tip_of(1)[2] > 0

    play(scenario())


# -- whether to wait ------------------------------------------------------------------------------------------------

AWAITED = "p1 to bring back the trained layer 2"


async def lose_the_middle(make_run, keys, *, after_s=30.0, **options):
    world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=10, **options)
    await asyncio.sleep(after_s)
    await peers[1].kill()
    await settled(peers)
    return world, peers


@pytest.mark.slow
def test_swarm_waits_for_the_holder_until_the_owner_asks_to_rebuild(make_run, keys):
    async def scenario():
        world, (owner, _, friend) = await lose_the_middle(make_run, keys, has_owner=True)
        newcomer = joining(world, keys[4], (1,), rebuilds=False)
        friend.averager.last_holders.rebuilds = True
        task = asyncio.create_task(newcomer.averager.sync_all())
        await asyncio.sleep(5 * rebuild.LOST_AFTER_S)
        assert not task.done() and AWAITED in words(newcomer) and AWAITED in words(owner)
        owner.averager.last_holders.rebuilds = True
        await asyncio.wait_for(task, 5 * rebuild.LOST_AFTER_S)
        assert newcomer.averager.rebuilt == [1]
        newcomer.start()
        await asyncio.sleep(10)
        assert owner.averager.gate.may_serve() and not owner.averager.last_holders.awaited
        await newcomer.kill()
        await asyncio.sleep(10)
        assert 1 in owner.averager.last_holders.awaited, "the owner has not agreed to a second loss"

    play(scenario())


@pytest.mark.slow
def test_any_holder_can_ask_to_rebuild_in_a_run_without_an_owner(make_run, keys):
    async def scenario():
        world, peers = await lose_the_middle(make_run, keys)
        peers[2].averager.last_holders.rebuilds = True
        newcomer = joining(world, keys[4], (1,), rebuilds=False)
        await asyncio.wait_for(newcomer.averager.sync_all(), 5 * rebuild.LOST_AFTER_S)
        assert newcomer.averager.rebuilt == [1]

    play(scenario())


@pytest.mark.slow
def test_only_one_left_waits_before_it_takes_the_lost_layers_itself(make_run, keys):
    async def scenario():
        world, peers = await lose_the_middle(make_run, keys)
        peers[0].save()
        known = peers[0].averager.last_holders.known
        for peer in peers:
            await peer.kill()
        await asyncio.sleep(10)
        again = joining(world, keys[0], (0, 1), rebuilds=False, disk=peers[0].disk)
        again.averager.last_holders.known = known
        task = asyncio.create_task(again.averager.sync_all())
        await asyncio.sleep(3 * rebuild.LOST_AFTER_S)
        assert not task.done() and AWAITED in words(again)
        again.averager.last_holders.rebuilds = True
        await asyncio.wait_for(task, 5 * rebuild.LOST_AFTER_S)
        assert again.averager.rebuilt == [1]

    play(scenario())


@pytest.mark.slow
def test_returning_holder_goes_on_from_its_own_checkpoint_however_old(make_run, keys):
    async def scenario():
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=11)
        await until(lambda: peers[1].tip_of(1)[0])
        peers[1].save()
        [saved] = peers[1].averager.states()
        await asyncio.sleep(60)
        await peers[1].kill()
        await settled(peers)
        again = joining(world, keys[1], (1,), rebuilds=False, disk=peers[1].disk)
        await asyncio.wait_for(again.averager.sync_all(), 3 * rebuild.LOST_AFTER_S)
        assert not again.averager.last_holders.awaited and again.averager.states()[0].digest == saved.digest

    play(scenario())


@pytest.mark.slow
def test_waiting_newcomer_does_not_take_the_run_for_a_new_one_when_all_others_are_gone(make_run, keys):
    async def scenario():
        world, peers = await lose_the_middle(make_run, keys)
        task = asyncio.create_task(joining(world, keys[4], (1,), rebuilds=False).averager.sync_all())
        await asyncio.sleep(5)
        for peer in peers:
            await peer.kill()
        await asyncio.sleep(3 * rebuild.LOST_AFTER_S)
        assert not task.done()
        task.cancel()

    play(scenario())


@pytest.mark.slow
def test_others_do_not_train_against_a_holder_that_has_begun_with_the_initial_weights(make_run, keys):
    """As one does that joins while all others are still loading. The owner can accept it."""

    async def scenario():
        world, peers = await lose_the_middle(make_run, keys)
        newcomer = make_peer(world, keys[4], (1,))
        newcomer.start()
        await newcomer.stop_training()
        await asyncio.sleep(10)
        assert peers[0].averager.gate.explanation() == f"for {AWAITED}" and not peers[2].averager.gate.may_serve()
        peers[0].averager.last_holders.rebuilds = True
        await asyncio.sleep(10)
        assert peers[0].averager.gate.may_serve() and peers[2].averager.gate.may_serve()
        await peers[0].kill()
        await asyncio.sleep(10)
        assert 1 not in peers[2].averager.last_holders.awaited, "the new holder stays accepted"

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("copy", ["initial", "first round"])
def test_copy_that_lacks_nearly_all_training_does_not_end_the_wait(make_run, keys, tmp_path, copy):
    async def scenario():
        world, peers = make_swarm(make_run, keys, ((0,), (1,), (2,)), seed=11)
        await until(lambda: copy == "initial" or peers[1].tip_of(1)[0])
        disk = make_disk(tmp_path)
        disk._numels = {index: layout.numel for index, layout in enumerate(LAYOUTS)}
        disk.write(peers[1].averager.states()[0])
        await asyncio.sleep(60)
        await peers[1].kill()
        await settled(peers)
        newcomer = joining(world, keys[4], (1,), rebuilds=False, spare_store=disk)
        task = asyncio.create_task(newcomer.averager.sync_all())
        await asyncio.sleep(3 * rebuild.LOST_AFTER_S)
        assert not task.done() and AWAITED in words(newcomer)
        task.cancel()

    play(scenario())


def test_layers_that_are_lost_in_the_first_round_are_rebuilt_unasked(make_run, keys):
    async def scenario():
        world, peers = await lose_the_middle(make_run, keys, after_s=2.0, has_owner=True)
        assert peers[0].tip_of(0)[0] == 1
        newcomer = joining(world, keys[4], (1,), rebuilds=False)
        await asyncio.wait_for(newcomer.averager.sync_all(), 5 * rebuild.LOST_AFTER_S)
        assert newcomer.averager.rebuilt == [1]

    play(scenario())


def test_first_round_is_not_rebuilt_unasked_if_it_is_much_of_the_run(make_run, keys, monkeypatch):
    monkeypatch.setattr(last_holders, "YOUNG_SHARE", 1e-9)

    async def scenario():
        _, peers = await lose_the_middle(make_run, keys, after_s=2.0)
        assert peers[0].tip_of(0)[0] == 1 and AWAITED in words(peers[0])

    play(scenario())


@pytest.mark.slow
def test_layers_are_rebuilt_unasked_while_their_first_copy_is_still_under_way(make_run, keys, tmp_path, monkeypatch):
    async def download_for_hours(*arguments):
        await asyncio.sleep(10_000)

    async def scenario():
        monkeypatch.setattr(SpareKeeper, "_download", download_for_hours)
        world, peers = make_swarm(make_run, keys, (), seed=12)
        disk = make_disk(tmp_path)
        peers = [make_peer(world, keys[0], (0, 2), spare_store=disk), make_peer(world, keys[1], (1,))]
        for peer in reversed(peers):
            peer.start()
            await asyncio.sleep(2)
        await until(lambda: peers[0].tip_of(0)[0] >= 4)
        await peers[1].kill()
        await settled(peers)
        newcomer = joining(world, keys[4], (1,), rebuilds=False)
        await asyncio.wait_for(newcomer.averager.sync_all(), 5 * rebuild.LOST_AFTER_S)
        assert newcomer.averager.rebuilt == [1]

    play(scenario())
