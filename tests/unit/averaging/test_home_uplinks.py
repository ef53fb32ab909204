"""Rounds of 124M parameters on home connections, in the scale model."""

import asyncio
from dataclasses import replace

import pytest
import torch

from simulators.faults.uplink import BYTES_PER_MBIT
from simulators.week.day import play_day
from simulators.week.sizes import SIZES, real_run
from simulators.week.swarm import HOUR, MINUTE, play
from swarm.averaging.round import part_checks
from swarm.averaging.traffic import DAY_S, daily_round_bytes
from swarm.host.hardware.retention import MINIMAL_RETENTION


@pytest.fixture
def week():
    real = real_run(SIZES["124M"])
    assert sum(real.fragment_values) == pytest.approx(124e6, rel=0.01)
    return real


@pytest.fixture
def eager(week):
    """A round is due every 6 s, which no home connection can carry."""
    return replace(week, run=replace(week.run, averaging=replace(week.run.averaging, tokens_per_round=180_000)))


async def rounds(swarm, count):
    """Returns the time between the owner's next rounds, and the bytes per second that it has sent meanwhile."""
    owner = swarm.friends[0]
    began = swarm.now
    sent = sum(owner.uplink.sent.values())
    wanted = len(owner.rounds) + count * len(owner.holds)
    assert await swarm.until(lambda: len(owner.rounds) >= wanted, HOUR)
    return owner.interval_s(began), (sum(owner.uplink.sent.values()) - sent) / (swarm.now - began)


@pytest.mark.nightly
@pytest.mark.parametrize("lacks_memory", [False, True])
def test_fragments_are_staggered_and_leave_half_of_the_uplink(eager, lacks_memory):
    async def story(swarm):
        owner, _, _ = (swarm.add(10) for _ in range(3))
        await rounds(swarm, 4)
        before = owner.versions()
        interval_s, rate = await rounds(swarm, 3)
        assert 0.4 < rate / (10 * BYTES_PER_MBIT) < 0.55
        assert owner.versions() == [version + 3 for version in before]
        assert all(0.02 < event.seconds / interval_s < 0.15 for _, event in owner.rounds[-8:])
        assert not owner.paused_s

    play(story, replace(eager, retention=MINIMAL_RETENTION) if lacks_memory else eager)


@pytest.mark.nightly
def test_fragments_are_staggered_in_a_run_that_is_too_short_for_rests(eager):
    async def story(swarm):
        owner, _, _ = (swarm.add(5) for _ in range(3))
        await rounds(swarm, 3)
        interval_s, rate = await rounds(swarm, 3)
        assert rate / (5 * BYTES_PER_MBIT) > 0.75
        assert all(event.seconds / interval_s < 0.3 for _, event in owner.rounds[-8:])

    assert eager.run.fragments == 8
    train = replace(eager.run.train, total_tokens=100_000_000, warmup_tokens=0)
    play(story, replace(eager, run=replace(eager.run, train=train)))


@pytest.mark.nightly
def test_a_week_stays_within_its_forecast_and_60_gb_a_day(week):
    async def story(swarm):
        for _ in range(4):
            swarm.add(40)
        await rounds(swarm, 1)
        return (await rounds(swarm, 3))[1] * DAY_S

    sent = play(story, week)
    assert sent < 60e9
    assert daily_round_bytes(week.run, 17_500_000, tokens_per_s=30_000, upload_bytes_per_s=5e6) == pytest.approx(
        sent, rel=0.15
    )


@pytest.mark.nightly
def test_a_friend_with_a_slow_uplink_contributes_without_slowing_the_others(eager):
    async def story(swarm):
        owner, _, _, slow = (swarm.add(20) for _ in range(4))
        await rounds(swarm, 4)
        usual_s, _ = await rounds(swarm, 4)
        slow.uplink.mbit = 2
        await rounds(swarm, 3)
        credit = owner.credit_of(slow)
        reduced = slow.uplink.sent["reduced"]
        interval_s, _ = await rounds(swarm, 10)
        assert interval_s < 1.1 * usual_s
        assert slow.uplink.sent["reduced"] == reduced
        assert all(new > old for new, old in zip(owner.credit_of(slow), credit, strict=True))
        assert not any(one.paused_s or one.warnings() for one in swarm.friends)

    play(story, eager, join="open", seed=1)  # with which the friend misses no round after the change


@pytest.mark.nightly
def test_answers_that_wait_in_a_queue_ban_nobody(eager, monkeypatch):
    monkeypatch.setattr(part_checks, "CHECKED", 1.0)

    async def story(swarm):
        friends = swarm.add(5), swarm.add(5)
        await rounds(swarm, 6)
        assert all(one.uplink.sent["work"] for one in friends)
        assert not any(one.averager.context.reputation.caught() for one in friends)

    play(story, eager, join="open", seed=1)  # with which the friend misses no round after the change


@pytest.mark.nightly
def test_a_flipped_bit_stops_nobody_else(eager):
    async def story(swarm):
        owner, other, faulty = (swarm.add(10) for _ in range(3))
        await rounds(swarm, 2)
        faulty.averager.states()[1].weights.view(torch.int32)[5] ^= 256
        await asyncio.sleep(8 * MINUTE)
        assert max(owner.versions()) - min(owner.versions()) <= 1
        assert not owner.paused_s and not other.paused_s and not faulty.uplink.sent["chunk"]
        assert await swarm.until(lambda: faulty.averager.tips() == owner.averager.tips(), MINUTE)

    play(story, eager)


@pytest.mark.nightly
def test_eight_friends_join_late_and_sleep():
    outcome = play_day("124M", 0, hours=0.25)
    assert len(outcome.arrivals) == 12
    assert not outcome.problems()
