"""What keys that join a run in the ordinary way cannot do, and that honest peers are not held up."""

import asyncio
import dataclasses
import math

import pytest
import torch

from simulators.faults.insiders import reduce_wrongly
from swarm.averaging.decisions import standing
from swarm.averaging.round import reducer
from swarm.averaging.state import contributor_history, result_size
from swarm.events import Round
from tests.unit.averaging.live_swarm import ROUND_TOKENS, applier_of, play_live, state_of, warnings_of


def make_wrong(peer, monkeypatch):
    """As a reducer this peer multiplies its results by 1e20, after the limit that honest reducers keep to."""
    part_reducer, reduce_part = peer.averager._fragments[0].rounds.member.reducer, reducer.reduce_part
    judge, is_reducing = part_reducer.trust.judge, []

    def noted(*arguments):
        is_reducing.append(True)
        return judge(*arguments)

    def wrong(*arguments, **options):
        return (reduce_wrongly if is_reducing and is_reducing.pop() else reduce_part)(*arguments, **options)

    part_reducer.trust.judge = noted
    monkeypatch.setattr(reducer, "reduce_part", wrong)


def reducers_since(peer, version):
    commits = applier_of(peer).history.since(version, limit=100)
    return {commit.proposal.reducer_of(part) for commit in commits for part in commit.proposal.parts}


@pytest.mark.slow
def test_a_key_without_tokens_reduces_nothing():
    async def scenario(swarm):
        honest = await swarm.begin()
        idle, version = swarm.add(), state_of(honest[0]).version
        idle.training = False
        await asyncio.sleep(40)
        assert state_of(idle).version >= version + 3
        assert reducers_since(honest[0], version) == {peer.id for peer in honest}
        proposal = honest[0].averager._fragments[0].rounds.opener._make_proposal([honest[1].id, idle.id], [idle.id])
        assert "has not contributed" in honest[1].averager._fragments[0].rounds.member.refuse_reason(proposal)

    play_live(scenario)


@pytest.mark.slow
def test_a_wrong_result_of_a_contributor_is_refused_by_all_and_rounds_go_on(monkeypatch):
    async def scenario(swarm):
        *honest, faulty = await swarm.begin(4)
        version = state_of(faulty).version
        make_wrong(faulty, monkeypatch)
        await asyncio.sleep(60)
        for peer in honest:
            assert state_of(peer).version >= version + 3 and state_of(peer).weights.abs().max() < 10
            assert sum("wrong results" in text for text in warnings_of(peer)) == 1
            assert peer.averager.context.reputation.caught() == [faulty.id]

    play_live(scenario)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("honest_count", "keys", "tokens"), [(3, 1, 16 * ROUND_TOKENS), (1, 1, 5000), (3, 3, 100)])
def test_tokens_that_come_with_zeros_count_for_nothing(honest_count, keys, tokens):
    async def scenario(swarm):
        honest = await swarm.begin(honest_count)
        liars = [swarm.add(tokens=tokens, learns=0.0) for _ in range(keys)]
        await asyncio.sleep(20)
        state = await swarm.settle()
        assert set(state.credit) == {peer.id for peer in honest}
        assert state.tokens == sum(peer.trained_in[0] for peer in honest)
        assert not applier_of(honest[0]).voters.accept(state, [peer.id for peer in liars])

    play_live(scenario, total_tokens=100_000)


@pytest.mark.slow
def test_one_token_contributors_neither_outvote_nor_displace_others():
    async def scenario(swarm):
        honest = await swarm.begin()
        keys, version = [swarm.add(tokens=1, learns=0.001) for _ in range(4)], state_of(honest[0]).version
        await asyncio.sleep(60)
        state, voters = state_of(honest[0]), applier_of(honest[0]).voters
        assert {peer.id for peer in keys} < set(state.credit)
        assert not voters.accept(state, [peer.id for peer in keys])
        assert voters.accept(state, [peer.id for peer in honest[:2]])
        assert not reducers_since(honest[0], version) & {peer.id for peer in keys}
        assert all([e for e in peer.events if isinstance(e, Round)][-1].counted == 1 for peer in honest)

    play_live(scenario)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("join", ["open", "invite"])
def test_a_lone_peer_is_joined_by_a_fast_one_and_slow_ones(join):
    async def scenario(swarm):
        await swarm.begin(1, seconds=70)
        fast, *_ = [swarm.add(every_s=every_s) for every_s in (1 / 30, 1.0, 1.0)]
        await asyncio.sleep(15)
        state = await swarm.settle()
        assert state.version > 8 and fast.id in reducers_since(fast, state.version - 4)
        assert not any(peer.averager.context.reputation.caught() for peer in swarm.peers)
        if join == "invite":
            assert state.tokens == sum(peer.trained_in[0] for peer in swarm.peers)

    play_live(scenario, join=join)


@pytest.mark.slow
def test_a_run_reaches_its_end_although_the_weights_stand_still():
    async def scenario(swarm):
        for _ in range(3):
            swarm.add(learns=0.0)
        await asyncio.sleep(70)
        assert state_of(swarm.peers[0]).tokens >= 4000

    play_live(scenario, total_tokens=4000)


def test_an_honest_average_over_the_limit_is_applied_over_several_rounds():
    async def scenario(swarm):
        peer = swarm.add(learns=80.0)
        start = state_of(peer).weights
        await asyncio.sleep(110)
        state = await swarm.settle()
        shares = [event.counted for event in peer.events if isinstance(event, Round)]
        assert shares[0] < 0.1 and shares[-1] == 1
        assert torch.allclose(start - state.weights, peer.learns[0] * peer.steps[0], rtol=0.01)

    play_live(scenario, bits=8)


def test_sizes_do_not_depend_on_the_order_of_the_blocks_and_a_minority_cannot_raise_them():
    blocks = torch.randn(1000, result_size.BLOCK_VALUES, generator=torch.Generator().manual_seed(0))
    assert result_size.size_of(blocks.view(-1)) == result_size.size_of(blocks.flip(0).reshape(-1))
    usual = result_size.usual_size(0.0, result_size.block_peaks(blocks.view(-1)))
    blocks[:400] *= 1e29
    assert result_size.usual_size(0.0, result_size.block_peaks(blocks.view(-1))) < 1.3 * usual
    assert 1e28 < result_size.size_of(blocks.view(-1)) < math.inf


@pytest.mark.slow
def test_tokens_that_come_with_zeros_soon_bring_on_no_more_rounds():
    async def scenario(swarm):
        [first, *_] = await swarm.begin(2, seconds=25)
        swarm.add(tokens=2 * ROUND_TOKENS, learns=0.0)
        await asyncio.sleep(35)
        version = state_of(first).version
        await asyncio.sleep(20)
        assert 1 <= state_of(first).version - version <= 2, "two honest peers need 16 s for a round"

    play_live(scenario)


def test_zeros_neither_begin_a_run_nor_count_for_more_than_its_end_lacks():
    async def scenario(swarm):
        claimed = dict.fromkeys(("a", "b"), 50_000)
        start = swarm._around.starts[0]
        assert standing.counted_tokens(swarm.run, start, claimed, used=()) == {}
        late = dataclasses.replace(start, tokens=99_000)
        assert standing.counted_tokens(swarm.run, late, claimed, used=()) == {"a": 500, "b": 500}
        history = contributor_history.updated_history((), 1, {"a": 500, "b": 500})
        ended = dataclasses.replace(start, tokens=100_000, contributor_history=history)
        assert standing.counted_tokens(swarm.run, ended, claimed, used=()) == {}, "although they are proven by now"

    play_live(scenario, total_tokens=100_000)
