"""Stages account for their time, and the monitor names the bottleneck."""

import asyncio
from types import SimpleNamespace

import pytest

from simulators.simulated_swarm import play
from swarm.averaging.gate import Gate
from swarm.cli import monitor
from swarm.data.base.batch import Batch
from swarm.network.wire.records import Status
from swarm.pipeline.time_account import TimeAccount
from swarm.pipeline.work_queue import INFERENCE, WorkQueue
from tests.unit.pipeline.chains import Peer, World, finish
from tests.unit.pipeline.toy import microbatches

RUN_ID = "run-000000000000"


def monitor_line(accounts):
    statuses = [
        Status(run_id=RUN_ID, name=name, role="trainer", time_shares=one.shares()) for name, one in accounts.items()
    ]
    seen = [SimpleNamespace(peer_id=status.name, status=status, alive=True, heard_s_ago=0) for status in statuses]
    lines = monitor.table(monitor.summary(RUN_ID, seen, num_fragments=2), seen)
    return "".join(line for line in lines if line.startswith("bottleneck"))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("slow peer", "bob computes 9"),
        ("slow line", "ada waits for the line to the next stage 8"),
        ("paused origin", "ada waits for rounds"),
        ("validation", "bob validates"),
        ("equal stages", "stages wait for other peers"),
        ("whole model", ""),
    ],
)
def test_monitor_names_the_bottleneck(case, expected):
    async def scenario():
        world = World(2, seed=0)
        world.bytes_per_s = 250 if case == "slow line" else float("inf")
        world.answers_wait_s = 30.0 if case == "slow line" else 0.0
        ada = Peer(world, "ada", 0, 2 if case == "whole model" else 1, service_s=1.0)
        bob = Peer(world, "bob", 0 if case == "whole model" else 1, 2, service_s=30.0 if case == "slow peer" else 2.0)
        accounts = {peer.id[:3]: TimeAccount(peer.chain, peer.work, Gate()) for peer in (ada, bob)}
        tasks = [asyncio.ensure_future(account.run()) for account in accounts.values()]
        await finish([ada.origin(microbatches(20 if case == "whole model" else 5, seed=0), credit=1)])
        if case == "paused origin":
            await asyncio.sleep(30)
        for number, tokens in enumerate(microbatches(10 if case == "validation" else 0, seed=0), start=100):
            await ada.chain.infer_own(number, Batch(tokens))
        line = monitor_line(accounts)
        assert expected in line and bool(line) == bool(expected)
        for task in tasks:
            task.cancel()

    play(scenario())


def test_work_queue_shows_what_is_running():
    async def scenario():
        work = WorkQueue()
        result = work(lambda: work.running_urgency, urgency=INFERENCE)
        work.run_next()
        assert (await result).value == INFERENCE
        assert work.running_urgency is None

    asyncio.run(scenario())
