"""The owner changes a live run: at the same version everywhere, for peers that were away too, and only once."""

import asyncio
import dataclasses
import math
from pathlib import Path

import pytest
import torch

from simulators.faults.scenario import KEYS
from swarm.checkpoint import state_io as state_file
from swarm.checkpoint.amendment_file import KeptVersion, next_amendment
from swarm.errors import BadMessage
from swarm.network.wire.records import Tip
from swarm.store.state_file import StoredState
from swarm.train.schedule import TrainingSchedule
from tests.unit.averaging.live_swarm import OWNER, STEP_TOKENS, applier_of, play_live, state_of


def amend(peer, **changes):
    """As `swarm run` does it through this peer."""
    context = peer.averager.context
    amendment = next_amendment(OWNER, context.run, context.amendments.newest, **changes)
    peer.process.context.run(peer.averager.amendment_exchange.take, amendment)
    return amendment


def roll_back(peer, state):
    tip = Tip(version=state.version, digest=state.digest, tokens=state.tokens)
    amend(peer, rollback=KeptVersion(Path(), [tip], 0.0))
    peer.averager.context.amendments.earlier_states[0] = state


@pytest.mark.slow
def test_a_change_holds_from_one_version_and_reaches_a_peer_that_was_away(tmp_path):
    async def scenario(swarm):
        owner, other, away = await swarm.begin()
        away.save()
        away.kill()
        await asyncio.sleep(10)
        rate, version = TrainingSchedule(other.averager).learning_rate(), state_of(owner).version
        amend(owner, learning_rate=swarm.run.train.learning_rate / 2)
        await asyncio.sleep(10)
        owner.kill()
        back = swarm.restart(away)
        await asyncio.sleep(20)
        state = await swarm.settle()
        [(since, _, text)] = state.control.described_amendments()
        assert since == version + 1 and text == "learning rate 0.005"
        assert [TrainingSchedule(peer.averager).learning_rate() for peer in (other, back)] == pytest.approx(
            [rate / 2] * 2, rel=1e-3
        )
        assert back.averager.context.amendments.newest == other.averager.context.amendments.newest

        state_file.write_state(tmp_path / "state", state)
        read = state_file.read_state(StoredState.read(tmp_path / "state"), numel=state.weights.numel(), num_buffers=0)
        assert read.control == state.control

    play_live(scenario)


def test_amendments_cannot_be_forged_replayed_or_used_in_another_run():
    async def scenario(swarm):
        owner, other = await swarm.begin(2, seconds=25)
        stop = amend(owner, is_stopped=True)
        await asyncio.sleep(5)
        assert other.averager.is_complete()
        amend(owner, is_stopped=False)
        await asyncio.sleep(5)
        assert not other.averager.context.amendments.take(stop) and not other.averager.is_complete()
        assert [text for *_, text in state_of(other).control.described_amendments()] == ["stopped", "continued"]

        newest, rounds = other.averager.context.amendments.newest, other.averager._fragments[0].rounds
        proposal = owner.averager._fragments[0].rounds.opener._make_proposal([other.id], [owner.id])
        forged = next_amendment(KEYS[1], swarm.run, newest, is_stopped=True)
        foreign = next_amendment(OWNER, dataclasses.replace(swarm.run, seed=1), newest, is_stopped=True)
        for amendment, why in ((stop, "not newer"), (forged, "did not sign"), (foreign, "did not sign")):
            with pytest.raises(BadMessage, match=why):
                rounds.member.refuse_reason(proposal.model_copy(update={"amendment": amendment}))

    play_live(scenario)


def test_a_run_without_an_owner_takes_no_amendments():
    async def scenario(swarm):
        with pytest.raises(BadMessage):
            next_amendment(OWNER, swarm.run, None, is_stopped=True).check(swarm.run)

    play_live(scenario, join=None)


@pytest.mark.parametrize("adaptive", [False, True])
def test_a_complete_run_is_extended(adaptive):
    async def scenario(swarm):
        owner, other = await swarm.begin(2, seconds=50)
        assert other.averager.is_complete()
        last_rate = TrainingSchedule(other.averager).learning_rate()
        amend(owner, total_tokens=10**6)
        await asyncio.sleep(5)
        assert not other.averager.is_complete() and applier_of(other).run.train.total_tokens == 10**6
        assert TrainingSchedule(other.averager).learning_rate() > 5 * last_rate

    play_live(scenario, total_tokens=4000, adaptive=adaptive)


@pytest.mark.slow
def test_a_rollback_gives_all_peers_the_earlier_weights_even_if_theirs_are_not_finite():
    async def scenario(swarm):
        owner, other, away = await swarm.begin()
        good = state_of(owner)
        await asyncio.sleep(30)
        await swarm.settle()
        away.save()
        away.kill()
        for peer in (owner, other):
            peer.averager._fragments.is_leaving = False
            for parameter in peer.parameters.values():
                parameter.fill_(math.nan)
        await asyncio.sleep(10)
        before = state_of(owner)
        roll_back(owner, good)
        await asyncio.sleep(15)
        back = swarm.restart(away)
        back.training = False
        await asyncio.sleep(15)
        for peer in (owner, other, back):
            state = state_of(peer)
            assert state.version == before.version + 1 and torch.equal(state.weights, good.weights)
            assert torch.equal(applier_of(peer).layout.flatten(peer.parameters), good.weights)
            peer.training = True
        await asyncio.sleep(25)
        state = await swarm.settle()
        assert state.version > before.version + 2 and len(state.control.amendments) == 1
        assert (state.weights <= good.weights).float().mean() > 0.9 and not torch.equal(state.weights, good.weights)

    play_live(scenario)


@pytest.mark.slow
def test_estimates_use_the_speed_up_of_the_extended_run():
    async def scenario(swarm):
        peers = await swarm.begin(4, seconds=20)
        amend(peers[0], total_tokens=800 * STEP_TOKENS)
        await asyncio.sleep(20)
        for peer in peers:
            peer.training = False
        await asyncio.sleep(5)
        averager, state = peers[0].averager, state_of(peers[0])
        for peer in peers:
            peer.averager.trained(10 * STEP_TOKENS)
        for peer in peers[1:]:
            peers[0].hear(peer.id, peer.status())
        [pending] = averager.pending()
        reported = averager._scheduler.trained_tokens(averager._fragments[0], peers[0].alive())
        for estimate in (reported, averager.estimated_tokens()):
            assert estimate - state.tokens > 2.3 * pending, "four peers speed up 200 steps by at most 1.82"

    play_live(scenario, total_tokens=200 * STEP_TOKENS, adaptive=True, tokens_per_round=8 * STEP_TOKENS)
