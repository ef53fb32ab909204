"""Honest swarms get commits at sizes where not every holder is a reducer, a member or a voter."""

import asyncio
import dataclasses
from collections.abc import Callable
from unittest.mock import AsyncMock

import pytest

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.commits.messages import Commit
from swarm.averaging.scheduler import TICK_S, _DueRound
from swarm.averaging.state import policy
from swarm.averaging.state.contributor_history import updated_history
from swarm.averaging.state.layout import fragment_layout
from swarm.config import RunConfig
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.network.wire.keys import Keypair

DEMO_VALUES = 250_000
MakeRun = Callable[..., RunConfig]


def make_swarm(run: RunConfig, *, count: int, values: int) -> list[Peer]:
    layout = fragment_layout(FragmentSpec(0, (0, 1), (TensorSpec("w", (values // 16, 16), needs_more_bits=False),)))
    world = World(run, layout, seed=0, delay_s=0.04)
    peers = [Peer(world, Keypair(f"{number:32}".encode())) for number in range(count)]
    for peer in peers:
        peer.averager._fragments.is_serving = True
    return peers


def exchange_statuses(peers: list[Peer]) -> None:
    statuses = {peer.id: (peer.status(), asyncio.get_running_loop().time()) for peer in peers}
    for peer in peers:
        peer.heard = {peer_id: status for peer_id, status in statuses.items() if peer_id != peer.id}


def invited_by(opener: Peer) -> list[str]:
    return opener.averager._scheduler.invitees.select_members(opener.averager._fragments[0], list(opener.heard))


def test_recent_contributors_leave_a_place_for_others(make_run, monkeypatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr("swarm.averaging.state.policy.MAX_MEMBERS", 4)
        opener, *known, newcomer = peers = make_swarm(make_run(), count=6, values=4160)
        exchange_statuses(peers)
        applier = opener.averager._fragments[0].applier
        monkeypatch.setattr(type(applier.known), "__contains__", lambda known, peer_id: peer_id != newcomer.id)
        monkeypatch.setattr(applier.voters, "committee", lambda state, holders: [opener.id, known[0].id])
        assert len(invited_by(opener)) == 3 and newcomer.id in invited_by(opener)

    play(scenario())


def test_in_a_crowd_an_opener_that_fails_at_once_waits_in_line_again(make_run, monkeypatch) -> None:
    async def scenario() -> None:
        peers = make_swarm(make_run(), count=18, values=4160)
        peers[0].learn(10**6)
        exchange_statuses(peers)
        scheduler, fragment = peers[0].averager._scheduler, peers[0].averager._fragments[0]
        monkeypatch.setattr(scheduler.invitees, "opening_order", lambda *_: [peers[1].id, peers[0].id])
        monkeypatch.setattr(fragment.rounds.opener, "open", failing := AsyncMock(return_value=None))
        for _ in range(50):
            exchange_statuses(peers)
            scheduler._maybe_open(fragment, peers[0].alive(), asyncio.get_running_loop().time())
            await asyncio.sleep(0.2)
        assert failing.call_count == 2, "after 3.4 s each"

    play(scenario())


def test_with_memory_for_one_round_the_retries_of_different_fragments_drift_apart(make_run, monkeypatch) -> None:
    async def scenario() -> None:
        (peer,) = make_swarm(make_run(), count=1, values=4160)
        scheduler, fragment = peer.averager._scheduler, peer.averager._fragments[0]
        monkeypatch.setattr(type(scheduler), "_lacks_memory", True)
        monkeypatch.setattr(fragment.rounds.opener, "open", AsyncMock(return_value=None))
        delays = []
        for fragment.index in 0, 1:
            await scheduler._open(fragment, _DueRound([], [], 0), [peer.id])
            delays.append(scheduler._schedule(fragment).retry_at - asyncio.get_running_loop().time())
        assert delays[1] - delays[0] == pytest.approx(TICK_S)

    play(scenario())


async def one_round(peers: list[Peer]) -> Commit | None:
    """All peers train, the first in line opens a round, and those without a place catch up."""

    async def beat() -> None:
        while True:
            await asyncio.sleep(3)
            exchange_statuses(peers)

    for peer in peers:
        peer.learn(100)
    exchange_statuses(peers)
    beating, averager = asyncio.ensure_future(beat()), peers[0].averager
    opener = peers[0].world.peers[
        averager._scheduler.invitees.opening_order(averager._fragments[0], [peer.id for peer in peers])[0]
    ]
    invited = invited_by(opener)
    commit = await opener.averager._fragments[0].rounds.opener.open(
        invited, [opener.id, *invited], crowded=len(invited) < len(peers) - 1
    )
    await asyncio.sleep(3)
    for peer in peers:
        if peer.tip != opener.tip:
            await replay_commits(peer.averager._fragments[0].applier, opener.id)
    beating.cancel()
    return commit


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("count", "values"), [(18, 4160), (40, DEMO_VALUES)])
def test_a_small_fragment_with_few_reducers_gets_a_commit(make_run: MakeRun, count: int, values: int) -> None:
    async def scenario() -> None:
        commit = await one_round(make_swarm(make_run(), count=count, values=values))
        assert commit is not None and len(commit.contributions) == count
        assert 2 * len({part.reducer for part in commit.proposal.parts}) < count

    play(scenario())


def test_an_opener_invites_the_peers_whose_votes_count(make_run: MakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    """It knows all 40 holders from earlier versions, but only 12 have contributed lately, and a round has 8 places."""
    monkeypatch.setattr(policy, "MAX_MEMBERS", 8)

    async def scenario() -> None:
        peers = make_swarm(make_run(), count=40, values=256)
        opener, ids = peers[0], [peer.id for peer in peers]
        exchange_statuses(peers)
        ledger, voters = opener.averager._fragments[0].ledger, opener.averager._fragments[0].applier.voters
        for version in range(10, 30):
            history = updated_history((), version - 5, dict.fromkeys(ids, 100))
            history = updated_history(history, version, dict.fromkeys(ids[-12:], 100))
            ledger.state = dataclasses.replace(ledger.state, version=version, contributor_history=history)
            invited = invited_by(opener)
            assert len(set(invited)) == len(invited) == 7
            assert voters.accept(ledger.state, [opener.id, *invited])

    play(scenario())


@pytest.mark.nightly
def test_a_round_of_64_among_100_holders_gives_all_of_them_a_roster(make_run: MakeRun) -> None:
    async def scenario() -> None:
        peers = make_swarm(make_run({"total_tokens": 10**12}, tokens_per_round=10**9), count=100, values=256)
        commit = await one_round(peers)
        assert commit is not None and commit.proposal.crowded and len(commit.contributions) == policy.MAX_MEMBERS
        assert len({peer.tip for peer in peers}) == 1
        for peer in peers:
            ledger = peer.averager._fragments[0].ledger
            assert len(ledger.state.control.roster.committee) == 48
            assert ledger.pending_tokens == (0 if peer.id in commit.contributions else 100)

    play(scenario())
