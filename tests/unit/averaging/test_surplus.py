"""Simulated swarms on lines so slow that not all of their peers should train."""

import asyncio
import random
from dataclasses import replace

import pytest

from simulators.faults.harm import BROKEN
from simulators.faults.loop import play
from simulators.large.swarm import LargeSwarm
from swarm.averaging.seats import trainer_count
from swarm.averaging.state.control import Changes, RunText, sign_amendment
from swarm.peer.leave import surplus_needs_us
from swarm.peer.reports.report import outdated_model_warning

PEERS = 5
TOTAL_TOKENS = 60_000
LONGER_TOKENS = 90_000
"""With this length, a run has more than two rounds left when its scenario begins."""


@pytest.fixture(autouse=True)
def small_rounds_count(monkeypatch):
    monkeypatch.setattr(trainer_count, "FEWEST_ROUND_BYTES", 0)
    monkeypatch.setattr("simulators.large.swarm.STEP_S", 0.1)


def play_run(scenario, *, join="invite", uplink=8e3, total_tokens=TOTAL_TOKENS, round_tokens=1500, seed=0, **changes):
    """`scenario` begins after five rounds."""

    def configure(run):
        averaging = replace(
            run.averaging, adaptive=True, outer_momentum=None, tokens_per_round=round_tokens, max_round_s=60.0
        )
        return replace(
            run, access=replace(run.access, join=join), averaging=averaging, **{"share_text": True} | changes
        )

    async def told(loop):
        options = {"uplink_bytes_per_s": uplink, "total_tokens": total_tokens, "configure": configure}
        swarm = LargeSwarm(loop, PEERS, seats=16, founders=PEERS, values=(20_000,), seed=seed, **options)
        await swarm.advance(5)
        await asyncio.sleep(1.5)
        await scenario(swarm)

    BROKEN.clear()
    play(told, random.Random(0))


def surplus_peers(swarm):
    found = [peer for peer in swarm.honest() if peer.duty == "surplus"]
    assert found
    return found


async def wait_until(condition):
    async with asyncio.timeout(200):
        while not condition():
            await asyncio.sleep(0.5)


@pytest.mark.nightly
def test_surplus_peers_hand_in_their_work_leave_the_rounds_and_notice_the_end():
    async def scenario(swarm):
        peer = surplus_peers(swarm)[0]
        await wait_until(lambda: not peer.is_busy())  # the results of its last round may be on their way
        tips = peer.averager.tips()
        assert swarm.peers[0].duty == "training"
        assert peer.averager.pending() == [0]
        assert "would slow this short run" in peer.averager.gate.explanation()
        assert surplus_needs_us([peer.status()])
        assert not surplus_needs_us([peer.status(), swarm.peers[0].status()])
        await wait_until(peer.averager.is_complete)
        assert peer.averager.tips() == tips
        assert outdated_model_warning(peer.averager) is None

    play_run(scenario, seed=1)


@pytest.mark.nightly
def test_one_surplus_peer_catches_up_and_replaces_an_owner_who_is_gone():
    async def scenario(swarm):
        first, *others = sorted(surplus_peers(swarm), key=lambda peer: peer.id)
        await swarm.advance(1)
        await asyncio.sleep(1.5)
        assert swarm.state().tokens < TOTAL_TOKENS and others
        swarm.kill(0)
        await wait_until(first.averager.gate.may_serve)
        assert first.averager.states()[0].version >= swarm.state().version - 1
        await swarm.advance(1)
        assert {peer.duty for peer in others} == {"surplus"}

    play_run(scenario, seed=9)  # with which two peers stand by, and the run has two more rounds


@pytest.mark.nightly
def test_surplus_peer_warns_if_the_trainers_vanish_with_newer_weights():
    async def scenario(swarm):
        first = min(surplus_peers(swarm), key=lambda peer: peer.id)
        events = []
        first.averager.context.bus.listen(events.append)
        await swarm.advance(2)
        await wait_until(lambda: first.averager.swarm_tokens() > first.averager.states()[0].tokens)
        swarm.network.cut({peer.id for peer in swarm.honest() if peer.duty == "training"})
        await wait_until(first.averager.gate.may_serve)
        assert "before this peer had their weights" in str(events)

    play_run(scenario, total_tokens=LONGER_TOKENS)


@pytest.mark.nightly
@pytest.mark.parametrize("apart_s", [5, 100], ids=["during the run", "after its end"])
def test_trainers_who_were_cut_off_reunite_with_their_replacement(apart_s):
    async def scenario(swarm):
        first = min(surplus_peers(swarm), key=lambda peer: peer.id)
        await swarm.advance(1)
        assert swarm.state().tokens < LONGER_TOKENS
        swarm.network.cut({peer.id for peer in swarm.honest() if peer.duty == "training"})
        await wait_until(first.averager.gate.may_serve)
        await asyncio.sleep(apart_s)
        swarm.network.heal()
        await wait_until(lambda: all(peer.averager.is_complete() for peer in swarm.honest()))

        def final_states():
            return {peer.averager.states()[0].digest for peer in swarm.honest() if peer.duty != "surplus"}

        await wait_until(lambda: len(final_states()) == 1)
        assert swarm.peers[0].averager.states()[0].tokens >= LONGER_TOKENS

    play_run(scenario, total_tokens=LONGER_TOKENS)


def test_peers_that_add_no_progress_stand_by_on_a_fast_line_too():
    async def scenario(swarm):
        assert 1 < swarm.duties()["training"] < PEERS

    play_run(scenario, uplink=1e7, total_tokens=80_000, round_tokens=3000)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "total_tokens, texts",
    [(100 * TOTAL_TOKENS, []), (TOTAL_TOKENS, [RunText(holder="a", name="a", tokens=1000, num_bytes=4000)])],
    ids=["a longer run", "a personal text"],
)
def test_all_train_again_after_a_change(total_tokens, texts):
    async def scenario(swarm):
        surplus_peers(swarm)
        amendment = sign_amendment(swarm.keys[0], swarm.run, Changes(number=1, total_tokens=total_tokens), [], texts)
        for peer in swarm.honest():
            peer.averager.context.amendments.newest = amendment
        await wait_until(lambda: swarm.duties() == {"training": PEERS})

    play_run(scenario)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "options",
    [{"uplink": 1e7}, {"total_tokens": 100 * TOTAL_TOKENS}, {"join": "open"}, {"share_text": False}],
    ids=str,
)
def test_nobody_stands_by(options):
    async def scenario(swarm):
        assert swarm.duties() == {"training": PEERS}

    play_run(scenario, **options)
