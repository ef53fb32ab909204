"""The last rounds of a run accuse no honest peer, and an averager stops whatever it is doing."""

import asyncio
import functools
import hashlib

import pytest

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.spares.keeper import SPARES_CHECK_S
from swarm.peer import leave
from tests.unit.averaging.four_peers import open_round
from tests.unit.averaging.live_swarm import play_live, warnings_of
from tests.unit.averaging.partial import LAYOUTS
from tests.unit.averaging.spares.test_keeper import make_spared


def test_averager_stops_at_the_moment_when_its_spare_keeper_gets_a_result(make_run, keys, tmp_path, no_threads):
    async def scenario():
        _, [peer] = make_spared(make_run, keys, tmp_path, stages=[(0,)], seed=1)
        averager, results = peer.averager, peer.averager.context.results
        key = hashlib.sha256(b"result").hexdigest()
        averager._spare_keeper.poll = lambda: results.arrival(key, timeout_s=60)
        await asyncio.sleep(SPARES_CHECK_S + 1)
        stopping = asyncio.create_task(averager.stop())
        results.put(b"result")
        await asyncio.wait([stopping], timeout=0.5)
        assert stopping.done() and averager._spare_keeper._polling.cancelled()

    play(scenario())


@pytest.mark.parametrize("seed", range(3))
def test_stages_notice_the_end_of_the_run_and_leave_without_waiting_for_heartbeats(make_run, keys, no_threads, seed):
    async def scenario():
        run = make_run({"total_tokens": 2000}, bits=4, tokens_per_round=2000, max_round_s=20.0)
        world = World(run, *LAYOUTS, seed=seed, delay_s=0.01)
        stages = [Peer(world, keys[index], [index]) for index in range(3)]
        for stage in stages:
            stage.start(every_s=1e6)
        await asyncio.sleep(5)
        for index, stage in enumerate(stages):
            assert not any(one.averager.is_complete() for one in stages)
            stage.learn(2000, index)
            while not stage.tip[0]:
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        assert all(stage.averager.is_complete() for stage in stages)

        for stage in stages:
            stage.averager.begin_leaving()
            stage.exchange_all_statuses = functools.partial(leave.notify_alive_peers, stage)
        async with asyncio.timeout(leave.LINGER_S / 2):
            await asyncio.gather(*(leave.hand_over(stage.averager, stage) for stage in stages))

    play(scenario())


def test_an_opener_ends_when_it_is_cancelled_during_its_round(run_scenario):
    async def scenario(peers):
        opening = asyncio.create_task(open_round(peers))
        await asyncio.sleep(0.01)
        opening.cancel()
        await asyncio.wait([opening])
        assert opening.cancelled()

    run_scenario(scenario)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("join", ["open", "invite"])
@pytest.mark.parametrize(("factors", "is_accused"), [((0.3, 0.3, 1e-3, 1e-3), False), ((1e4, 1, 1, 1), True)])
def test_size_is_abnormal_only_if_the_learning_rate_cannot_explain_it(join, factors, is_accused):
    """Peers estimate the run's progress differently, so the rate of some reaches zero before that of the others."""

    async def scenario(swarm):
        peers = await swarm.begin(4, seconds=30)
        for peer, factor in zip(peers, factors, strict=True):
            peer.learns[0] *= factor
        await asyncio.sleep(40)
        assert any("abnormal size" in text for peer in peers for text in warnings_of(peer)) == is_accused

    play_live(scenario, join=join, bits=32)
