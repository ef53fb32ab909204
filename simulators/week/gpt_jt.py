"""A day of the run `gpt-jt` with eight whole peers at 20/100 Mbit/s.

Two join late, one sleeps for eight hours, one loses its line for 35 minutes and one its power for ten, and the owner
rolls back once. Two of the 28 fragments stand for all, so the day, the absences and the steps are 14 times shorter.
The protocol's timeouts are not shortened. The states are in files, as with 32 GB of main memory.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from simulators.week.day import GIVE_UP_S, DayOutcome, arrival_of, outcome_of
from simulators.week.sizes import ModelSize, RealRun
from simulators.week.swarm import HOUR, MINUTE, Friend, HomeSwarm, play
from swarm.config import load_run
from swarm.host.hardware.retention import BUFFERED_FILE_RETENTION
from swarm.host.hardware.write_budget import WriteBudget
from swarm.host.presets import run_file
from swarm.plan.needs import costs_of

FRAGMENTS = 2
SPEED_UP = 14
TOKENS_PER_S = 423
"""The speed of an RTX 3090 with offloading, according to `swarm plan`"""
DAY_S = 24 * HOUR / SPEED_UP
FREE_BYTES = 200e9


def play_gpt_jt_day(seed: int) -> DayOutcome:
    run = load_run(run_file("gpt-jt"))
    values = [sum(costs_of(run).round_values) // run.fragments] * FRAGMENTS
    run = replace(
        run,
        fragments=FRAGMENTS,
        sources={name: replace(source, commit="0" * 40) for name, source in run.sources.items()},
        averaging=replace(run.averaging, max_round_s=run.averaging.max_round_s / SPEED_UP),
    )
    size = ModelSize(4096, 16384, 28, SPEED_UP * TOKENS_PER_S, main_bytes=32 * 10**9, scale=8192)
    story = partial(_day, rng=random.Random(f"day {seed}"))
    return play(story, RealRun(size, run, values, BUFFERED_FILE_RETENTION), seed=seed, join="open")


def _at_home(friend: Friend) -> Friend:
    state_bytes = SPEED_UP * friend.swarm.real.size.scale * sum(one.num_bytes for one in friend.around.starts)
    friend.limit_downlink(100)
    friend.save_every(WriteBudget.for_checkpoints(0, in_files=True).steady_interval_s(state_bytes) / SPEED_UP)
    friend.precautions.bytes_per_day /= SPEED_UP
    friend.disk.spool.free = min(friend.disk.spool.free, FREE_BYTES / SPEED_UP)
    return friend


async def _day(swarm: HomeSwarm, *, rng: random.Random) -> DayOutcome:
    owner, sleeper, offline, crashing, *_ = [_at_home(swarm.add(20)) for _ in range(6)]
    arrivals = []

    async def join() -> Friend:
        return _at_home(swarm.add(20))

    async def sleep() -> Friend:
        await sleeper.sleep(DAY_S / 3)
        return sleeper

    async def lose_line() -> Friend:
        swarm.around.network.cut({offline.id})
        await asyncio.sleep(35 * MINUTE / SPEED_UP)
        swarm.around.network.heal({offline.id})
        return offline

    async def lose_power() -> Friend:
        crashing.kill()
        await asyncio.sleep(10 * MINUTE / SPEED_UP)
        return _at_home(crashing.start_again())

    async def happen(event: Callable[[], Awaitable[Friend]]) -> None:
        await asyncio.sleep(rng.uniform(0.1, 0.55) * DAY_S)
        arrivals.append(await arrival_of(swarm, await event()))

    def is_rolled_back() -> bool:
        return all(state.control.changes.rollback_number for one in swarm.friends for state in one.averager.states())

    async def roll_back() -> None:
        await asyncio.sleep(rng.uniform(0.55, 0.85) * DAY_S)
        owner.roll_back()
        assert await swarm.until(is_rolled_back, GIVE_UP_S), "the rollback has not reached all peers"

    await asyncio.gather(asyncio.sleep(DAY_S), roll_back(), *map(happen, (join, join, sleep, lose_line, lose_power)))
    outcome = outcome_of(swarm, arrivals)
    in_real_time = [
        replace(one, seconds=SPEED_UP * one.seconds, download_s=SPEED_UP * one.download_s) for one in arrivals
    ]
    return replace(outcome, hours=SPEED_UP * outcome.hours, arrivals=in_real_time, discards_work=True)
