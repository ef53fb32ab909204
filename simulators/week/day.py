"""A day of eight friends with uplinks of 5 to 40 Mbit/s and speeds of up to 10:1. Half of them join late, and each
sleeps once, for five minutes up to a third of the day."""

import asyncio
import math
import random
from dataclasses import dataclass
from functools import partial

from simulators.faults.uplink import BYTES_PER_MBIT
from simulators.week.sizes import SIZES, real_run
from simulators.week.swarm import HOUR, MINUTE, Friend, HomeSwarm, play
from swarm.averaging.catch_up.download import StateShape

UPLINKS_MBIT = (5, 10, 10, 20, 20, 20, 40, 40)
SPEEDS = (1.0, 1.0, 0.7, 0.5, 0.3, 0.2, 0.2, 0.1)
"""Together they are the four GPUs for which the run takes a week"""
SHORTEST_SLEEP_S = 5 * MINUTE
GIVE_UP_S = 6 * HOUR
POLL_S = 4.0
ROUND_METHODS = ("push", "reduced", "work")
MAX_DOWNLOADS = 2.0
MIN_SHARE = 0.95


@dataclass(frozen=True)
class Arrival:
    """A friend has joined or woken up."""

    name: str
    seconds: float
    """Until new work of this friend was in all of its fragments"""
    download_s: float
    """The time for its state at the rate that rounds left to the donors meanwhile, which latecomers share equally"""


@dataclass(frozen=True)
class DayOutcome:
    hours: float
    arrivals: list[Arrival]
    failures: list[str]
    """Exits and bans"""
    training_share: float
    """Of the time for which friends had the newest state"""
    committed_share: float
    """Of the tokens that were trained, and were not waiting for their round at the end"""
    most_bytes_per_day: float
    most_written_per_day: float
    discards_work: bool = False
    """Whether the day has a crash or a rollback, so that not all tokens can be committed"""

    def problems(self) -> list[str]:
        problems = list(self.failures)
        for one in self.arrivals:
            if one.seconds > MAX_DOWNLOADS * one.download_s:
                problems.append(f"{one.name} needed {one.seconds:.0f} s, and a download {one.download_s:.0f} s")
        if self.training_share < MIN_SHARE or (self.committed_share < MIN_SHARE and not self.discards_work):
            problems.append("too much training was lost")
        return problems

    def text(self) -> str:
        slowest = max(one.seconds / one.download_s for one in self.arrivals)
        longest_s = max(one.seconds for one in self.arrivals)
        return (
            f"{self.hours:.1f} hours: friends contributed within {longest_s / MINUTE:.0f} minutes and {slowest:.2f}"
            f" downloads, trained {self.training_share:.1%} of the time, and committed {self.committed_share:.1%} of"
            f" their tokens; the busiest sent {self.most_bytes_per_day / 1e9:.0f} GB a day,"
            f" and none wrote more than {self.most_written_per_day / 1e9:.0f}"
        )


def play_day(size: str, seed: int, *, hours: float = 24.0, halves: bool = False) -> DayOutcome:
    """Fewer `hours` shorten the quiet times and the sleeps. With `halves`, each friend holds half of the fragments."""
    story = partial(_day, rng=random.Random(f"day {seed}"), day_s=hours * HOUR, halves=halves)
    return play(story, real_run(SIZES[size]), seed=seed)


async def _day(swarm: HomeSwarm, *, rng: random.Random, day_s: float, halves: bool) -> DayOutcome:
    count = len(SPEEDS)
    uplinks = rng.sample(UPLINKS_MBIT, count)
    speeds = rng.sample(SPEEDS, count)
    ratio = day_s / 3 / SHORTEST_SLEEP_S
    sleeps_s = rng.sample([SHORTEST_SLEEP_S * ratio ** (number / (count - 1)) for number in range(count)], count)
    fragments = tuple(range(swarm.run.fragments))
    middle = len(fragments) // 2
    spans = (fragments[:middle], fragments[middle:]) if halves else (fragments, fragments)
    arrivals = []

    async def live(number: int, joins_at: float, sleeps_at: float) -> None:
        is_late = number >= count // 2
        if is_late:
            await asyncio.sleep(joins_at)
        friend = swarm.add(uplinks[number], speeds[number], holds=spans[number % 2])
        if is_late:
            arrivals.append(await arrival_of(swarm, friend))
        await asyncio.sleep(sleeps_at - swarm.now)
        await swarm.until(lambda: _donors(swarm, friend), GIVE_UP_S)  # training at different times needs a mailbox
        await friend.sleep(sleeps_s[number])
        arrivals.append(await arrival_of(swarm, friend))

    lives = [
        live(number, rng.uniform(0.05, 0.4) * day_s, rng.uniform(0.2 * day_s, 0.95 * day_s - sleeps_s[number]))
        for number in range(count)
    ]
    await asyncio.gather(asyncio.sleep(day_s), *lives)
    return outcome_of(swarm, arrivals)


async def arrival_of(swarm: HomeSwarm, friend: Friend) -> Arrival:
    """Wait until other friends have new work of this one in all of its fragments."""
    began = swarm.now
    before = _credit(swarm, friend)
    spare_bytes = 0.0
    while swarm.now - began < GIVE_UP_S and not friend.error:
        donors = _donors(swarm, friend)
        latecomers = 1 + len(_awake_holders(swarm, friend)) - len(donors)
        sent = _round_bytes(donors)
        await asyncio.sleep(POLL_S)
        capacity = POLL_S * BYTES_PER_MBIT * sum(one.uplink.mbit for one in donors)
        downlink = swarm.downlinks[friend.id].mbit if friend.id in swarm.downlinks else math.inf
        spare_bytes += min((capacity - (_round_bytes(donors) - sent)) / latecomers, POLL_S * BYTES_PER_MBIT * downlink)
        if all(new > old for new, old in zip(_credit(swarm, friend), before, strict=True)):
            break
    shapes = [StateShape.of(swarm.around.starts[index]) for index in friend.holds]
    state_bytes = swarm.real.size.scale * sum(shape.download_bytes(swarm.run) for shape in shapes)
    seconds = swarm.now - began
    return Arrival(friend.name, seconds, max(POLL_S, seconds) * state_bytes / max(1.0, spare_bytes))


def _awake_holders(swarm: HomeSwarm, friend: Friend) -> list[Friend]:
    awake = [one for one in swarm.friends if not one.process.frozen and not one.process.dead]
    return [one for one in awake if one is not friend and one.holds == friend.holds]


def _donors(swarm: HomeSwarm, friend: Friend) -> list[Friend]:
    return [one for one in _awake_holders(swarm, friend) if one.averager.is_serving and one.is_up_to_date()]


def _round_bytes(friends: list[Friend]) -> float:
    return sum(one.uplink.sent[method] for one in friends for method in ROUND_METHODS)


def _credit(swarm: HomeSwarm, friend: Friend) -> list[int]:
    credits = [one.credit_of(friend) for one in swarm.friends if one is not friend and one.holds == friend.holds]
    return [max(of_fragment) for of_fragment in zip(*credits, strict=True)]


def outcome_of(swarm: HomeSwarm, arrivals: list[Arrival]) -> DayOutcome:
    friends = swarm.friends
    failures = [f"{one.name} has exited: {one.error}" for one in friends if one.error]
    failures += [f"{one.name} has banned a friend" for one in friends if one.averager.context.reputation.caught()]
    # Of two commits of one version, the one that was applied last has prevailed.
    rounds = sorted((entry for one in friends for entry in one.rounds), key=lambda entry: entry[0])
    committed = {(event.fragment, event.version): event.tokens for _, event in rounds}
    trained = sum(sum(one.trained_in.values()) - sum(one.averager.pending()) for one in friends)
    training_s = sum(one.training_s for one in friends)
    return DayOutcome(
        hours=swarm.now / HOUR,
        arrivals=arrivals,
        failures=failures,
        training_share=training_s / (training_s + sum(one.paused_s for one in friends)),
        committed_share=sum(committed.values()) / trained,
        most_bytes_per_day=max(sum(one.uplink.sent.values()) for one in friends) * 24 * HOUR / swarm.now,
        most_written_per_day=max(one.disk.spool.written.total() for one in friends) * 24 * HOUR / swarm.now,
    )
