"""Who is waited for: a member whose microbatches are long gets into rounds, one that says nothing holds nobody up, and
one that promises for ever is found out. Real peers on a made-up clock (simulation.py)."""

import asyncio
from typing import Any

import pytest

from simulators.simulated_swarm import Peer
from swarm.averaging.commits.messages import Commit
from swarm.averaging.handlers import COMING_S
from swarm.averaging.round.deadlines import BELIEVED, MIN_REPLY_S
from tests.unit.averaging.four_peers import RunScenario, learn, meet, open_round, opener_of


async def rounds(peers: list[Peer], count: int, *, pause_s: float = 1.0) -> list[tuple[Commit | None, float]]:
    """(commit, seconds) of so many rounds by the first peer, all of whose parts the first three own."""
    found = []
    for _ in range(count):
        meet(peers)
        began = asyncio.get_running_loop().time()
        commit = await open_round(peers, reducers=peers[:3])
        found.append((commit, asyncio.get_running_loop().time() - began))
        await asyncio.sleep(pause_s)
        for peer in peers:
            learn(peer, 0.01, 100)
    return found


def has(commit: Commit | None, peer: Peer) -> bool:
    return commit is not None and peer.id in {commit.proposal.members[c.member] for c in commit.contributors}


def have_long_microbatches(peer: Peer, seconds: float) -> None:
    """From now on."""
    context = peer.averager.context
    at_boundary = context.at_boundary

    async def later(function: Any) -> Any:
        await asyncio.sleep(seconds)
        return await at_boundary(function)

    context.at_boundary = later  # type: ignore[assignment]


def slow_down(peer: Peer, seconds: float) -> None:
    """From now on its inner steps take so long, and a contribution has to wait for one each time."""
    context = peer.averager.context
    compute, member = context.compute, peer.averager._fragments[0].rounds.member

    async def later(function: Any, *, num_values: int) -> Any:
        if getattr(function, "func", None) == member._offer_drift:
            await asyncio.sleep(seconds)
        return await compute(function, num_values=num_values)

    context.compute = later  # type: ignore[method-assign]


@pytest.mark.slow
def test_a_peer_whose_microbatch_takes_longer_than_ten_rounds_is_in_each(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        have_long_microbatches(peers[3], 100.0)
        found = await rounds(peers, 12)
        assert all(has(commit, peer) for commit, _ in found for peer in peers)
        assert max(seconds for _, seconds in found) < 2, "and nobody waits for it"
        tips = {peer.tip for peer in peers}
        assert len(tips) == 1 and peers[0].tip[0] == 12
        await asyncio.sleep(200)
        books = peers[3].averager._fragments[0]
        assert float(books.ledger.unfinished().drift.abs().max()) == pytest.approx(0.01, abs=0.005)

    run_scenario(scenario)


@pytest.mark.slow
def test_a_peer_with_long_inner_steps_is_in_rounds_though_all_others_are_quick(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        assert all(has(commit, peer) for commit, _ in await rounds(peers, 4) for peer in peers)
        slow_down(peers[3], 11.0)
        late = await rounds(peers, 6, pause_s=40)
        assert not has(late[0][0], peers[3]) and late[0][0] is not None, "the others go on without it"
        assert [has(commit, peers[3]) for commit, _ in late[-2:]] == [True, True], "it was left out for ever"
        assert max(seconds for _, seconds in late) < 30
        await asyncio.sleep(30)
        total = peers[0].tip[2] + sum(peer.averager.pending()[0] for peer in peers)
        assert total == sum(peer.trained for peer in peers), "I2: what it could not give in time was in a later round"

    run_scenario(scenario)


@pytest.mark.slow
def test_silent_peer_does_not_extend_the_deadline(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        await rounds(peers, 4)

        async def never(*_: object) -> Any:
            await asyncio.sleep(10_000)

        peers[3].methods["open"] = never
        found = await rounds(peers, 8)
        assert all(commit is not None and not has(commit, peers[3]) for commit, _ in found)
        assert max(seconds for _, seconds in found) < 2 * MIN_REPLY_S + 2

    run_scenario(scenario)


@pytest.mark.slow
def test_broken_promises_extend_the_deadline_only_a_few_times(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        await rounds(peers, 4)

        async def promise(link: Any, header: dict[str, Any], _: bytes) -> Any:
            words = {"fragment": 0, "id": proposal_id(peers)}
            await peers[3].averager.context.notify(link.peer_id, "coming", words, b"", 1.0)
            await asyncio.sleep(10_000)

        peers[3].methods["open"] = promise
        found = await rounds(peers, BELIEVED + 3)
        seconds = [took for _, took in found]
        assert all(commit is not None for commit, _ in found)
        assert seconds[0] < seconds[1] < seconds[2], "waited for, longer each time"
        assert max(seconds[BELIEVED:]) < 2 * MIN_REPLY_S + 2, "and then not any more"

    run_scenario(scenario)


def proposal_id(peers: list[Peer]) -> str:
    attempting = opener_of(peers[0])._attempting
    assert attempting is not None
    return attempting[0]


def test_quick_members_say_nothing_but_their_answer(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        heard, peers[0].world.delay_s = [], 0.01  # a late message would make the opener try again

        async def coming(link: Any, header: dict[str, Any], _: bytes) -> Any:
            heard.append(link.peer_id)
            return {}, b""

        peers[0].methods["coming"] = coming
        await rounds(peers, 3)
        assert heard == []
        slow_down(peers[2], 1.5 * COMING_S)
        await rounds(peers, 1)
        assert heard == [peers[2].id]

    run_scenario(scenario)
