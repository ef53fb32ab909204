"""Swarms in which most is new at once: the real protocol, and everybody takes the same step, those too who have just
downloaded the version before (I1)."""

import asyncio

import pytest

from simulators.simulated_swarm import Peer
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.methods.diloco import DiLoCo
from tests.unit.averaging.four_peers import RunScenario, joined_through, learn, open_round

pytestmark = pytest.mark.usefixtures("small_pieces")


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, bool]]:
    """The version and the restart of every outer step that any peer takes."""
    taken: list[tuple[int, bool]] = []
    outer_step = DiLoCo.outer_step

    def noted(method, state, result, layout):
        taken.append((state.version + 1, result.restart))
        return outer_step(method, state, result, layout)

    monkeypatch.setattr(DiLoCo, "outer_step", noted)
    return taken


def decided(steps: list[tuple[int, bool]]) -> dict[int, list[bool]]:
    """Version -> whether the momentum starts again, in the eyes of each peer that has made it."""
    found: dict[int, list[bool]] = {}
    for version, restart in steps:
        found.setdefault(version, []).append(restart)
    return dict(sorted(found.items()))


async def alone(peer: Peer, rounds: int) -> None:
    joined_through(peer)
    for _ in range(rounds):
        assert await open_round([peer]) is not None
        learn(peer, 0.05, 100)


def agree(peers: list[Peer]) -> bool:
    return len({peer.tip for peer in peers}) == 1


def test_three_newcomers_restart_the_momentum_for_all(run_scenario: RunScenario, steps: list[tuple[int, bool]]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        await alone(peers[0], 3)
        for peer in peers:
            peer.start_beating()
        await asyncio.sleep(2)
        for peer in peers[1:]:
            assert await peer.averager.sync_all() == 1
            [state] = peer.averager.states()
            assert [(e.peer_id, e.version, e.trained) for e in state.contributor_history] == [(peers[0].id, 3, 300)]
        assert agree(peers)
        for _ in range(2):
            commit = await open_round(peers, reducers=peers[:1])
            assert commit is not None and len(commit.contributors) == 4
            await asyncio.sleep(1)
            assert agree(peers)
            for peer in peers:
                learn(peer, 0.05, 100)
        assert len(peers[2].averager.states()[0].contributor_history) == 4

    run_scenario(scenario)
    assert decided(steps) == {1: [False], 2: [False], 3: [False], 4: [True] * 4, 5: [False] * 4}


def test_one_newcomer_keeps_the_momentum(run_scenario: RunScenario, steps: list[tuple[int, bool]]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        await alone(peers[0], 2)
        for peer in peers:
            peer.start_beating()
        await asyncio.sleep(2)
        await peers[1].averager.sync_all()
        learn(peers[0], 0.05, 100)  # 200 tokens each
        assert await open_round(peers[:2]) is not None
        await asyncio.sleep(1)
        assert agree(peers[:2])

    run_scenario(scenario)
    assert decided(steps) == {1: [False], 2: [False], 3: [False] * 2}


def test_replayed_commits_restart_the_momentum_at_the_same_version(
    run_scenario: RunScenario, steps: list[tuple[int, bool]]
) -> None:
    async def scenario(peers: list[Peer]) -> None:
        await alone(peers[0], 1)
        for peer in peers[1:3]:
            assert await replay_commits(peer.averager._fragments[0].applier, peers[0].id)
        assert await open_round(peers[:3]) is not None
        await asyncio.sleep(1)
        for peer in peers[:3]:
            learn(peer, 0.05, 100)
        assert await open_round(peers[:3]) is not None
        await asyncio.sleep(1)
        assert await replay_commits(peers[3].averager._fragments[0].applier, peers[1].id)
        assert agree(peers)

    run_scenario(scenario)
    assert decided(steps) == {1: [False] * 4, 2: [True] * 4, 3: [False] * 4}, "two of three were new in the second"


def test_replaced_commit_leaves_no_trace_in_the_contributor_history(run_scenario: RunScenario) -> None:
    """Two commits of one version: the roll of the worse one goes with it."""

    async def scenario(peers: list[Peer]) -> None:
        few = await open_round(peers[:1])
        assert few is not None
        applier = peers[0].averager._fragments[0].applier
        assert [entry.peer_id for entry in applier.ledger.state.contributor_history] == [peers[0].id]
        more = await open_round(peers[1:])
        assert more is not None and more.tokens > few.tokens
        await asyncio.sleep(1)
        assert await applier.try_apply(more, source=peers[1].id)
        assert {entry.peer_id for entry in applier.ledger.state.contributor_history} == {peer.id for peer in peers[1:]}
        assert agree(peers)

    run_scenario(scenario)
