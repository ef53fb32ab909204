"""How soon simulated stages take over the layers of a peer that is gone, and that they do not for one that is slow."""

import asyncio

import pytest

from swarm.averaging.spares import keeper, rebuild
from swarm.pipeline.placement import absences
from tests.seeds import slow
from tests.unit.averaging.partial import until
from tests.unit.peer.moving_stages import FRAGMENTS, add_stage, play, seconds_until_training, three_stages

GB = 10**9


def newest_versions(stages):
    """By fragment, among holders and spare copies."""
    statuses = [stage.status() for stage in stages]
    tips = [[one.tip(index) or one.spare(index) for one in statuses] for index in range(FRAGMENTS)]
    return [max((tip.version for tip in some if tip), default=0) for some in tips]


def count_moves(stages):
    return sum(len(stage.moves()) for stage in stages)


async def make_first_rounds(stages):
    for stage in stages:
        for index in stage.averager.held():
            stage.learn(stage.world.run.averaging.tokens_per_round, index)
    await until(lambda: min(newest_versions(stages)) == 1)
    await asyncio.sleep(3)


async def fall_silent(stage, seconds):
    stage.process.frozen = True
    await asyncio.sleep(seconds)
    stage.process.thaw()


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "span", "joined_s", "seed"),
    [(0, (4, 6), 8, 0), (1, (0, 2), 3, 1), (2, (1, 3), 3, 2), slow(0, (2, 4), 1, 3), slow(2, (2, 4), 1, 4)],
)
def test_a_killed_stage_is_replaced_within_seconds_from_the_newest_copies(victim, span, joined_s, seed):
    async def scenario():
        stages = await three_stages(tokens_per_round=1000, seed=seed)
        await asyncio.sleep(12)
        stages.append(await add_stage(stages[0], span))
        await asyncio.sleep(joined_s)
        killed = stages.pop(victim)
        before = newest_versions(stages)
        await killed.kill()
        assert await seconds_until_training(stages[0]) < 4
        held = {state.fragment: state.version for stage in stages for state in stage.averager.states()}
        assert all(0 < before[index] <= held[index] for index in range(FRAGMENTS))
        assert count_moves(stages) == 1
        assert all("resumed from a spare copy" in text for stage in stages for text in stage.warnings())

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("seed", [0, slow(1), slow(2)])
def test_work_that_is_in_no_round_yet_is_averaged_at_once_before_a_move(seed):
    """The mover has never contributed, so only the other holder may open that round."""

    async def scenario():
        first, _, last = stages = await three_stages(tokens_per_round=50_000, seed=seed)
        await make_first_rounds(stages)
        first.mover._may_move = False
        mover = await add_stage(first, (0, 2))
        await asyncio.sleep(1.5)
        assert mover.trained_in[0] and not any(event.counted for event in mover.rounds())
        await last.kill()
        await until(lambda: "for p3 to hand over layer" in first.panel(), limit_s=3)
        assert await seconds_until_training(first) < 2
        assert [state.credit[mover.id] for state in first.averager.states()] == [mover.trained_in[0]] * 2

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, slow(1), slow(2)])
def test_of_two_peers_with_slow_lines_only_one_moves(seed):
    """Their claims take longer to arrive than a claim lasts. If both moved, their own layers would be left."""

    async def scenario():
        stages = await three_stages(tokens_per_round=50_000, seed=seed)
        await make_first_rounds(stages)
        stages.append(await add_stage(stages[0], (2, 4)))
        await asyncio.sleep(10)
        stages[0].world.queues_s = {stages[1].id: 1.5, stages[3].id: 1.5}
        await stages.pop(2).kill()
        await seconds_until_training(stages[0], limit_s=90)
        assert count_moves(stages) == 1

    play(scenario())


def copy_from(holder, peer, index):
    """Give a peer the holder's present state as a spare copy, without the commits that led to it."""
    [state] = [state for state in holder.averager.states() if state.fragment == index]
    peer.averager.spares._store.write(state)
    return state.version


@pytest.mark.nightly
@pytest.mark.parametrize("is_known", [True, False])
@pytest.mark.parametrize("has_own_copy", [True, False])
def test_an_older_copy_neither_delays_a_move_nor_costs_a_round(is_known, has_own_copy, monkeypatch):
    """The peer through which all have joined is killed, and nobody has the commits between the copies. Strangers
    must bring theirs to one version, while known peers need not, which would take long with a large model."""
    monkeypatch.setattr(keeper, "YOUNG_VERSIONS", 0)
    monkeypatch.setattr(keeper, "SPARES_CHECK_S", 600.0)

    async def scenario():
        first, middle, last = await three_stages(tokens_per_round=500)
        mover = await add_stage(first, (4, 6))
        other = await add_stage(first, (2, 4))
        stages = [middle, last, mover, other]
        for stage in stages:
            stage.mover._may_move = stage is mover
            stage.averager._spare_keeper._wanted = lambda: asyncio.sleep(0, [])
            stage.averager.spares._store._copies.clear()
            if is_known:
                stage.averager._spare_keeper._polling.cancel()
        if is_known:
            mover.averager.context.colleagues.add([middle.id, other.id])
        await asyncio.sleep(6)
        for stage in [other, mover] if has_own_copy else [other]:
            for index in 0, 1:
                copy_from(first, stage, index)
        await asyncio.sleep(6)
        newest = [copy_from(first, middle, index) for index in (0, 1)]
        first.training = False
        await asyncio.sleep(2)
        await first.kill()
        assert await seconds_until_training(mover) < 7
        assert [state.version for state in mover.averager.states()] == newest

    play(scenario())


def test_layers_without_a_commit_are_rebuilt_without_waiting_for_their_holder():
    async def scenario():
        first, middle, last = await three_stages(has_spares=False)
        last.untrained = {4, 5}
        mover = await add_stage(first, (2, 4), has_spares=False)
        await until(lambda: all(state.version for stage in (first, middle) for state in stage.averager.states()))
        await last.kill()
        assert await seconds_until_training(mover) < 6
        assert sum(len(stage.averager.rebuilt) for stage in (middle, mover)) == 2

    play(scenario())


@pytest.mark.slow
def test_young_layers_without_a_copy_wait_once_for_their_holder_and_nobody_is_said_to_load_them():
    async def scenario():
        stages = await three_stages(tokens_per_round=50_000, has_spares=False)
        await make_first_rounds(stages)
        stages.append(await add_stage(stages[0], (2, 4), has_spares=False))
        await asyncio.sleep(2)
        await stages.pop(2).kill()
        await asyncio.sleep(rebuild.LOST_AFTER_S / 2)
        assert count_moves(stages) == 1
        assert {stage.panel() for stage in stages} == {"for a peer with layers 5-6, such as p2"}
        await until(stages[0].is_pipeline_whole, limit_s=rebuild.LOST_AFTER_S / 2 + 4)

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("fragment_bytes", "least_s", "most_s"), [(0, 6, 12), slow(2 * GB, 80, 95)])
def test_a_machine_that_vanishes_is_replaced_later_if_the_move_is_costly(fragment_bytes, least_s, most_s):
    async def scenario():
        first, middle, last = await three_stages(fragment_bytes=fragment_bytes, tokens_per_round=1000)
        mover = await add_stage(first, (0, 2), fragment_bytes=fragment_bytes)
        await asyncio.sleep(10)
        first.world.part([last.id])
        assert least_s < await seconds_until_training(middle, limit_s=most_s)
        assert count_moves([first, middle, mover]) == 1

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["freeze", "outage", "reset link", slow("full line")])
def test_no_layer_moves_for_a_peer_that_is_slow_or_briefly_silent(trouble):
    async def scenario():
        stages = await three_stages(tokens_per_round=20_000)
        stages.append(await add_stage(stages[0], (0, 2)))
        world, troubled = stages[0].world, stages[2]
        for _ in range(3):
            await asyncio.sleep(4)
            if trouble == "freeze":
                await fall_silent(troubled, 6)
            elif trouble == "outage":
                world.part([troubled.id])
                await asyncio.sleep(4)
                world.heal()
            elif trouble == "reset link":
                world.dies(troubled)
            else:
                world.queues_s[troubled.id] = 6.0
                await asyncio.sleep(20)
                world.queues_s.clear()
        assert await seconds_until_training(stages[0]) < 10
        assert count_moves(stages) == 0

    play(scenario())


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_two_peers_that_fall_silent_alternately_do_not_make_layers_move_back_and_forth(seed):
    """Each silence is long enough for a move, and the spare peer can stand in for only one of the two."""

    async def scenario():
        stages = await three_stages(tokens_per_round=20_000, seed=seed)
        stages.append(await add_stage(stages[0], (0, 2)))
        await asyncio.sleep(10)
        moves = []
        for _ in range(4):
            for stage in stages[1:3]:
                await fall_silent(stage, 20)
                await asyncio.sleep(10)
            moves.append(count_moves(stages))
        assert 1 <= moves[0] == moves[-1] <= 2
        assert await seconds_until_training(stages[0]) < 2

    play(scenario())


def test_a_silent_holder_is_not_awaited_for_ever_nor_after_its_end():
    known = absences.Absences()
    known.poll({"ada": [0], "bob": [1]}, now_s=0.0, stage_bytes=100 * GB)
    known.poll({}, now_s=1000.0, stage_bytes=100 * GB)
    assert known.awaited == {0, 1}, "this peer may have slept"
    known.on_ended("ada")
    known.poll({}, now_s=1001.0, stage_bytes=100 * GB)
    assert (known.awaited, known.lost) == ({1}, {0})
    known.poll({"eve": [0]}, now_s=1000.0 + absences.MAX_SILENCE_S, stage_bytes=100 * GB)
    assert not known.awaited and not known.lost
