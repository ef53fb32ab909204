"""A peer that lost contact in the middle of a round counts its contribution once, however long it stays away (I2)."""

import asyncio
from typing import Any

import pytest

from simulators.simulated_swarm import Peer
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.commits.history import COMMITS_AT_ONCE
from swarm.averaging.progress import FORGET_HOLDER_S, HolderProgress
from swarm.averaging.state.ledger import MIN_OPEN_CONTRIBUTIONS
from tests.unit.averaging.four_peers import RunScenario, joined_through, learn, open_round, opener_of, stay_in_touch


async def miss_the_commit(peers: list[Peer]) -> Peer:
    """The last peer contributes to a round, and does not hear that it was committed."""

    async def deaf(*_: object) -> tuple[dict[str, Any], bytes]:
        return {}, b""

    late = peers[-1]
    late.methods["commit"] = deaf
    commit = await open_round(peers)
    await asyncio.sleep(1)
    assert commit is not None and late.id in commit.contributions and late.averager.pending() == [400]
    return late


def test_failed_proposals_do_not_displace_a_committed_contribution(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        late = await miss_the_commit(peers)
        fragment = late.averager._fragments[0]
        fragment.ledger._max_open = MIN_OPEN_CONTRIBUTIONS  # as for a large fragment
        for _ in range(2 * MIN_OPEN_CONTRIBUTIONS):
            stay_in_touch(peers)
            assert await opener_of(late).open([peers[0].id], [late.id]) is None
            await asyncio.sleep(1)
        assert await replay_commits(fragment.applier, peers[0].id)
        assert late.averager.pending() == [0]

    run_scenario(scenario)


@pytest.mark.slow
def test_a_contribution_that_nobody_remembers_is_not_offered_again(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        late, first = await miss_the_commit(peers), peers[0]
        joined_through(first)
        learn(late, 0.1, 7)
        for _ in range(COMMITS_AT_ONCE + 1):
            learn(first, 0.01, 50)
            assert await open_round([first]) is not None
        for peer in peers:
            peer.averager._fragments[0].applier.history._commits.pop(1, None)
        late.heard.clear()
        stay_in_touch([first, late])
        await late.averager.sync_all()
        assert late.tip == first.tip and late.averager.pending() == [0]

    run_scenario(scenario)


def test_peers_that_have_been_silent_for_long_are_forgotten() -> None:
    progress = HolderProgress(tokens_per_round=100)
    for peer_id, now in (("gone", 0.0), ("here", FORGET_HOLDER_S), ("new", FORGET_HOLDER_S + 1)):
        progress.on_status(peer_id, version=1, digest="a", pending=5, tokens_per_s=0.0, leaving=False, now=now)
    assert progress.peers_at("a", ["gone", "here", "new"]) == ["here", "new"]
