"""Rounds among peers that differ: honest work counts in full, and what a guard holds back is not lost."""

import asyncio
import dataclasses

import pytest
import torch

from simulators.faults.fragments import start_of
from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.commits.own_share import SHARE_WINDOW_ROUNDS
from swarm.averaging.methods import fine_tune
from swarm.averaging.round import part_checks
from swarm.config import AccessConfig
from swarm.errors import BadMessage
from swarm.events import Warning
from tests.unit.averaging.four_peers import learn, meet, open_round

STEP = 0.001


@pytest.fixture
def make_peers(make_run, layout, keys, small_pieces):
    def make(count, *, access=None, adaptive=False, bits=32):
        train = {"total_tokens": 10**5, "batch_sequences": 1, "sequence_length": 100, "learning_rate": STEP}
        run = make_run(train, bits=bits, tokens_per_round=1000, warm_steps=0)
        averaging = dataclasses.replace(run.averaging, adaptive=adaptive, outer_momentum=None if adaptive else 0.0)
        world = World(dataclasses.replace(run, access=access, averaging=averaging), layout, seed=5)
        peers = [Peer(world, key) for key in keys[:count]]
        for peer in peers:
            peer.averager._fragments.is_serving, peer.averager.context.trusted = True, [peers[0].id]
        meet(peers)
        return peers

    return make


async def train_and_average(peers, steps, tokens=None):
    for peer, count, claimed in zip(peers, steps, tokens or steps, strict=True):
        learn(peer, STEP * count, 100 * claimed)
    commit = await open_round(peers)
    await asyncio.sleep(3)
    assert commit is not None and len({peer.tip for peer in peers}) == 1
    return commit


def steps_moved(peer, layout):
    return float((start_of(layout) - peer.averager.states()[0].weights)[0]) / STEP


def steps_in_drift(peer):
    return float(peer.averager.states()[0].weights[0] - peer.parameters["bias"].detach()[0]) / STEP


def warnings_of(peer):
    return [event for event in peer.events if isinstance(event, Warning)]


@pytest.mark.parametrize("join", ["invite", "open"])
def test_a_fast_peer_counts_in_full_if_it_is_invited_or_the_owner(make_peers, layout, keys, join):
    async def scenario():
        peers = make_peers(3, access=AccessConfig(keys[0].peer_id, join), adaptive=True)
        await train_and_average(peers, [30, 1, 1])
        assert steps_moved(peers[1], layout) > 30, "further than the fast peer alone"
        assert [peer.rounds()[-1].counted for peer in peers] == [1, 1, 1] and peers[0].tip[2] > 3000

    play(scenario())


def test_a_run_that_is_not_adaptive_weights_invited_peers_by_their_tokens(make_peers, layout, keys):
    async def scenario():
        peers = make_peers(3, access=AccessConfig(keys[0].peer_id, "invite"))
        await train_and_average(peers, [30, 1, 1])
        assert steps_moved(peers[0], layout) == pytest.approx((30 * 30 + 1 + 1) / 32, abs=0.01)

    play(scenario())


def test_clipped_share_stays_in_the_drift_and_counts_later(make_peers, monkeypatch):
    monkeypatch.setattr(part_checks, "CHECKED", 100)

    async def scenario():
        peers = make_peers(3)
        await train_and_average(peers, [6, 1, 1])
        counted = peers[0].rounds()[-1].counted
        assert counted < 0.5 and steps_in_drift(peers[0]) == pytest.approx(6 * (1 - counted), abs=0.05)
        for _ in range(8):
            await train_and_average(peers, [1, 1, 1])
        assert [steps_in_drift(peer) for peer in peers] == pytest.approx([0, 0, 0], abs=0.01)
        assert not any(peer.averager.context.reputation.caught() for peer in peers)

    play(scenario())


def test_a_peer_whose_work_counts_little_is_told_once(make_peers):
    async def scenario():
        peers = make_peers(3)
        for steps in [5] + [2] * (SHARE_WINDOW_ROUNDS + 1):
            await train_and_average(peers, [steps, 1, 1], tokens=[1, 1, 1])
        [warning] = [event for event in warnings_of(peers[0]) if event.topic]
        assert "--private" in warning.text
        assert not any(event.topic for event in warnings_of(peers[1]))

    play(scenario())


def test_a_diverged_peer_is_left_out_even_if_invited_and_then_starts_again(make_peers, layout, keys):
    async def scenario():
        peers = make_peers(3, access=AccessConfig(keys[0].peer_id, "invite"))
        await train_and_average(peers, [1, 1, 1000], tokens=[1, 1, 1])
        assert steps_moved(peers[0], layout) == pytest.approx(1, abs=0.01) and peers[2].rounds()[-1].counted == 0
        for _ in range(SHARE_WINDOW_ROUNDS):
            await train_and_average(peers, [1, 1, 1])
        assert any("it is discarded" in event.text for event in warnings_of(peers[2]))
        assert peers[2].rounds()[-1].counted == 1

    play(scenario())


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("steps", "tokens", "counted"),
    [
        pytest.param([1, 1, 30], [1, 1, 1], [1, 1, 0], id="faulty friend"),
        pytest.param([12, 1], [1, 1], [0, 1], id="faulty owner of two"),
        pytest.param([1, 1, 30, 30], [1, 1, 1, 1], [1, 1, 0, 0], id="two faulty"),
        pytest.param([10, 10, 30], [10, 10, 1], [1, 1, 0], id="slow and faulty"),
        pytest.param([10, 1, 1], [10, 1, 1], [1, 1, 1], id="fast"),
        pytest.param([40, 1, 1], [40, 1, 1], [1, 1, 1], id="fast and four rounds late"),
        pytest.param([1, 0.02, 0.02], [1, 1, 1], [1, 1, 1], id="the others warm up"),
        pytest.param([10, 10, 10], [1, 1, 1], [1, 1, 1], id="higher rate for all"),
    ],
)
def test_invited_peers_are_left_out_only_for_an_absurd_size(make_peers, keys, steps, tokens, counted):
    async def scenario():
        peers = make_peers(len(steps), access=AccessConfig(keys[0].peer_id, "invite"))
        await train_and_average(peers, [1] * len(peers))
        await train_and_average(peers, steps, tokens)
        assert [peer.rounds()[-1].counted for peer in peers] == counted
        assert any("abnormal size" in one.text for peer in peers for one in warnings_of(peer)) == (0 in counted)

    play(scenario())


def test_keys_without_work_do_not_lengthen_the_step(make_peers, layout):
    async def scenario():
        peers = make_peers(5, adaptive=True)
        await train_and_average(peers, [1, 1, 1, 0, 0], tokens=[1] * 5)
        assert 1 < steps_moved(peers[0], layout) <= 3

    play(scenario())


def test_kept_shares_are_signed_and_must_fit_the_round(make_peers, layout):
    async def scenario():
        commit = await train_and_average(make_peers(3), [6, 1, 1])
        for kept, why in (([100, 0, 100], "did not sign"), ([50], "do not match")):
            results = [commit.results[0].model_copy(update={"kept": kept}), *commit.results[1:]]
            with pytest.raises(BadMessage, match=why):
                commit.model_copy(update={"results": results}).check(layout.num_blocks, max_claim=10**6)

    play(scenario())


@pytest.mark.slow
def test_four_peers_that_open_their_own_rounds_finish_three_times_sooner(make_peers):
    async def scenario():
        clock, seconds = asyncio.get_running_loop().time, []
        for count in (1, 4):
            peers, began = make_peers(count, adaptive=True, bits=2), clock()
            for peer in peers:
                peer.start(tokens=500)
            while peers[0].tip[2] < 10**5:
                await asyncio.sleep(0.5)
            seconds.append(clock() - began)
            assert peers[0].averager.estimated_tokens() >= peers[0].tip[2]
            for peer in peers:
                await peer.kill()
        assert 2.7 < seconds[0] / seconds[1] < 1.05 * fine_tune.FULL_LIMITS.speed_up(4)

    torch.manual_seed(0)
    play(scenario())
