"""Rounds behind a queue of seconds on one uplink, on the simulated clock."""

import asyncio
from types import SimpleNamespace

import pytest

from simulators.faults.scenario import outcome_of
from simulators.faults.schedule import draw, with_busy_line
from simulators.faults.shortcuts import shortcuts
from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.gate import Reason
from swarm.averaging.lead import MAX_LEAD_ROUNDS, MIN_LEAD_S, LeadLimit, stalled_stages
from swarm.averaging.round import stragglers
from swarm.errors import PeerRefused
from swarm.network.wire.records import Status, Tip
from swarm.peer.reports.late_members import LateMemberWarning

ROUND_S = 3
TOKENS_PER_S = 100


@pytest.fixture
def swarm_of(make_run, layout, keys, no_threads):
    async def start(count):
        train = {"total_tokens": 10**8, "learning_rate": 10.0, "warmup_tokens": 0}
        run = make_run(train, bits=8, tokens_per_round=count * ROUND_S * TOKENS_PER_S)
        world = World(run, layout, seed=1, delay_s=0.02)
        peers = [Peer(world, key) for key in keys[:count]]
        for peer in peers:
            peer.start(tokens=TOKENS_PER_S, every_s=1.0)
        await asyncio.sleep(8 * ROUND_S)
        return peers

    with shortcuts():
        yield start


async def contributors_within(seconds, peer):
    before = len(peer.rounds())
    await asyncio.sleep(seconds)
    return [one.contributors for one in peer.rounds()[before:]]


def warning_of(peer):
    warnings = LateMemberWarning()
    first = warnings.poll(peer.averager, peer.alive(), 0.0)
    last = warnings.poll(peer.averager, peer.alive(), 60.0) or first
    return last.text if last else ""


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("count", "queue_s", "has_own_texts"), [(2, 2.5, False), (2, 8.0, False), (3, 2.5, True)])
def test_rounds_wait_for_a_late_member_that_they_need(swarm_of, count, queue_s, has_own_texts):
    async def scenario():
        first, *_, late = peers = await swarm_of(count)
        for peer in peers:
            peer.averager.context.require_texts(
                SimpleNamespace(lacks_text=lambda failed: has_own_texts and bool(failed))
            )
        late.world.queues_s[late.id] = queue_s
        found = await contributors_within(20 * queue_s, first)
        assert found.count(count) >= 6, found
        assert f"the connection to {late.name} " in warning_of(first)

    play(scenario())


@pytest.mark.nightly
def test_one_busy_uplink_does_not_hold_up_seven_peers(swarm_of):
    async def scenario():
        first, *_, late = await swarm_of(8)
        late.world.queues_s[late.id] = 2.5
        before = first.trained
        await asyncio.sleep(15)
        found = await contributors_within(10 * ROUND_S, first)
        assert set(found) == {7} and 8 <= len(found) <= 10, found
        assert first.trained - before >= 0.9 * 45 * TOKENS_PER_S
        assert warning_of(first).startswith(f"the connection to {late.name} ")
        async with asyncio.timeout(ROUND_S):  # After each commit, it may train until the next round is due.
            while not late.averager.gate.is_held_for(Reason.OVERDUE_ROUND):
                await asyncio.sleep(0.1)
        assert "this computer's connection" in warning_of(late)
        late.world.queues_s.clear()
        assert (await contributors_within(4 * ROUND_S, first))[-1] == 8
        assert not warning_of(first) and not warning_of(late)

    play(scenario())


@pytest.mark.nightly
def test_a_member_whose_line_stays_slow_contributes_again(swarm_of, monkeypatch):
    async def scenario():
        first, _, late = await swarm_of(3)
        late.world.queues_s[late.id] = 2.5
        found = await contributors_within(50, first)
        assert 2 in found and found[-3:] == [3, 3, 3], found

    monkeypatch.setattr(stragglers, "MAX_LEFT_OUT_S", 20.0)
    play(scenario())


@pytest.mark.slow
def test_training_pauses_while_rounds_fail_and_the_member_is_named(swarm_of):
    async def refuse(*_):
        raise PeerRefused("no")

    async def scenario():
        first, other = peers = await swarm_of(2)
        await asyncio.sleep(10)  # until both vote
        handlers = [peer.methods["open"] for peer in peers]
        for peer in peers:
            peer.methods["open"] = refuse
            peer.averager.context.require_texts(SimpleNamespace(lacks_text=bool))
        await asyncio.sleep(10 * ROUND_S)
        assert first.averager.pending()[0] <= (MAX_LEAD_ROUNDS + 2) * ROUND_S * TOKENS_PER_S
        assert first.status().stalled and warning_of(first).endswith(f"waiting for {other.name}")
        for peer, handler in zip(peers, handlers, strict=True):
            peer.methods["open"] = handler
        assert len(await contributors_within(4 * ROUND_S, first)) >= 3
        assert first.averager.gate.may_read()

    play(scenario())


@pytest.mark.parametrize("is_slow", [(False, False), (True, False), (False, True), (True, True)])
def test_all_peers_prefer_the_same_of_two_openers_whatever_they_have_measured(swarm_of, is_slow):
    async def scenario():
        peers = await swarm_of(3)
        rounds = [peer.averager._fragments[0].rounds for peer in peers]
        ids = [peer.id for peer in peers]
        first, second = (
            rounds[index]
            .opener._make_proposal(ids[:index] + ids[index + 1 :], ids)
            .model_copy(update={"is_slow": slow})
            for index, slow in enumerate(is_slow)
        )
        for peer, late in zip(peers, ([ids[1]], [ids[0]], []), strict=True):
            peer.averager.context.delays.slow_peers = lambda late=late, **_: dict.fromkeys(late, 8.0)
        [(first_wins, second_wins)] = {
            (one.member._goes_first(first, second), one.member._goes_first(second, first)) for one in rounds
        }
        assert first_wins != second_wins
        assert is_slow[0] == is_slow[1] or first_wins == is_slow[1]

    play(scenario())


@pytest.mark.slow
def test_a_slow_opener_and_another_one_do_not_refuse_each_other():
    assert not outcome_of(with_busy_line(draw(38))).problem


def test_a_slow_line_causes_no_pause_however_many_tokens_its_rounds_have():
    lead = LeadLimit(first_interval_s=50.0, now=0.0)
    for now in range(1, 10):
        lead.record_interval(now, was_alone=True)
    for now in range(100, 1000, 100):
        assert not lead.is_exceeded(1000, now)
        lead.record_interval(now, was_alone=False)
    assert lead.is_exceeded(MAX_LEAD_ROUNDS, 1200 + MIN_LEAD_S)
    assert not lead.is_exceeded(MAX_LEAD_ROUNDS - 1, 10_000)


def test_the_first_stage_pauses_only_if_all_holders_of_a_later_one_are_stalled():
    tip = Tip(version=0, digest="0" * 64, tokens=0)
    well = Status(run_id="run-0123456789ab", name="x", role="trainer", tips=[None, tip])
    stalled = well.model_copy(update={"stalled": True})
    assert stalled_stages({"a": stalled, "b": stalled}, held=[0]) == {"a", "b"}
    assert not stalled_stages({"a": stalled, "b": well}, held=[0])
    assert not stalled_stages({"a": stalled}, held=[0, 1])


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_invariants_hold_with_a_busy_line_among_other_faults(seed):
    outcome = outcome_of(with_busy_line(draw(seed)))
    assert not outcome.problem, f"scripts/faults.py --busy-line --seed {seed}: {outcome.problem}"
