"""Coming level with whoever is ahead, by commits or by a download, and what is thought of those who only say that they
are."""

import asyncio
import contextlib
from typing import Any

import pytest

from simulators.faults.reverts import REVERTS
from simulators.simulated_swarm import Peer
from swarm.averaging.commits.history import ResultStore
from swarm.averaging.commits.voters import REFUSAL_S
from swarm.averaging.follow import DISTRUST_S, FOLLOW_AFTER_S, MAX_DISTRUST_S
from swarm.averaging.fragment import FragmentAverager
from swarm.errors import PeerGone
from swarm.network.wire.records import Tip
from tests.unit.averaging.four_peers import RunScenario, learn, meet, open_round


def held(peer: Peer) -> FragmentAverager:
    return peer.averager._fragments[0]


def is_busy(peer: Peer) -> bool:
    return peer.averager._follower.is_busy(held(peer))


def is_excluded(peer: Peer, other: Peer) -> bool:
    return peer.averager._follower.is_excluded(held(peer), other.id)


def tip_of(peer: Peer) -> Tip:
    version, digest, tokens = peer.tip
    return Tip(version=version, digest=digest, tokens=tokens)


def hear(peer: Peer, other: Peer, tip: Tip | None = None) -> None:
    peer.averager._follower.on_tip(held(peer), other.id, tip or tip_of(other))


async def rounds_without(away: Peer, others: list[Peer], *, count: int) -> None:
    for _ in range(count):
        learn(others[0], 0.01, 50)
        assert await open_round(others) is not None
        await asyncio.sleep(1)
    assert len({peer.tip for peer in others}) == 1 and away.tip[0] == 0


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("count", [1, 2, 7])
def test_peer_replays_missed_commits_and_keeps_its_drift(run_scenario: RunScenario, count: int) -> None:
    async def scenario(peers: list[Peer]) -> None:
        away, others = peers[3], peers[:3]
        await rounds_without(away, others, count=count)
        hear(away, others[1])
        await asyncio.sleep(FOLLOW_AFTER_S + 3 * count)
        assert away.tip == others[0].tip
        assert away.averager.pending() == [400] and not is_busy(away)

    run_scenario(scenario)


@pytest.mark.parametrize("is_last_survivor", [False, True])
def test_state_is_downloaded_if_results_have_been_dropped(run_scenario: RunScenario, is_last_survivor: bool) -> None:
    """Those of four rounds of a large model fill what a peer has for them, and its commits go back much further."""

    async def scenario(peers: list[Peer]) -> None:
        away, others = peers[3], peers[:3]
        await rounds_without(away, others, count=3)
        for peer in others:
            peer.averager.context.results = ResultStore()
            await held(peer).delete_files()
        if is_last_survivor:  # errors from the dead must not hide its refusal
            for peer in (others[0], others[2]):
                await peer.kill()
            away.averager.context.trusted = {others[1].id}
            away.heard.clear()
        for _ in range(2):  # once may be a bad moment
            assert away.tip[0] == 0
            meet([peer for peer in peers if not peer.dead])
            hear(away, others[1])
            await asyncio.sleep(FOLLOW_AFTER_S + 5)
        assert away.tip == others[1].tip
        assert away.averager.pending() == [400] and not is_busy(away)

    run_scenario(scenario)


def test_a_commit_that_comes_by_itself_in_time_is_not_asked_for(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        away, others = peers[3], peers[:3]
        await rounds_without(away, others, count=1)
        asked = []
        commits = others[0].methods["commits"]

        async def counted(*arguments: Any) -> Any:
            asked.append(1)
            return await commits(*arguments)

        others[0].methods["commits"] = counted
        hear(away, others[0])
        commit = held(others[0]).applier.history.commit(1)
        assert commit is not None
        for result in commit.results:  # so that it need not fetch them either
            data = next(found for p in others if (found := p.averager.context.results.get(result.hash)))
            away.averager.context.results.put(data)
        await held(away).applier.try_apply(commit, source=others[0].id)
        await asyncio.sleep(FOLLOW_AFTER_S + 1)
        assert away.tip == others[0].tip and not asked

    run_scenario(scenario)


@pytest.mark.parametrize("behind", [True, False])
def test_peer_that_is_not_ahead_is_not_followed(run_scenario: RunScenario, behind: bool) -> None:
    async def scenario(peers: list[Peer]) -> None:
        other = peers[1]
        if behind:
            await rounds_without(other, [peers[0], *peers[2:]], count=1)
        hear(peers[0], other)
        assert not is_busy(peers[0])

    run_scenario(scenario)


def test_only_one_peer_is_followed_at_a_time(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        away, others = peers[3], peers[:3]
        await rounds_without(away, others, count=2)
        asked = []
        for other in others:

            async def gone(*_: Any) -> Any:
                asked.append(1)
                raise PeerGone("it left")

            other.methods["commits"] = gone
            hear(away, other)
        await asyncio.sleep(FOLLOW_AFTER_S + 2)
        assert len(asked) == 1 and not is_busy(away), "the next status is another chance"

    run_scenario(scenario)


def test_another_history_with_more_tokens_is_downloaded(run_scenario: RunScenario) -> None:
    """Two went on by themselves while they were cut off; what their rounds absorbed goes back into their drift."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = peers[:2], peers[2:]
        assert await open_round(few) is not None and await open_round(many) is not None
        await asyncio.sleep(1)
        assert few[0].tip[1] != many[0].tip[1] and few[0].tip[2] == 300 and many[0].tip[2] == 700
        meet(peers)
        for peer in few:
            await peer.averager._follower.follow_or_exclude(held(peer), many[0].id)
        assert {peer.tip for peer in peers} == {many[0].tip}
        assert [peer.averager.pending()[0] for peer in peers] == [100, 200, 0, 0]
        assert not is_busy(few[0]) and not is_excluded(few[0], many[0])

    run_scenario(scenario)


def test_history_with_fewer_tokens_is_not_downloaded(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = peers[:2], peers[2:]
        await open_round(few)
        await open_round(many)
        await asyncio.sleep(1)
        meet(peers)
        before = many[0].tip
        await many[0].averager._follower.follow_or_exclude(held(many[0]), few[0].id)
        assert many[0].tip == before and is_excluded(many[0], few[0])

    run_scenario(scenario)


def test_peer_that_withholds_its_claimed_version_is_excluded_for_a_while(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        liar, me = peers[1], peers[0]
        status = liar.status()
        claimed = Tip(version=9, digest="f" * 64, tokens=10**6)
        me.hear(liar.id, status.model_copy(update={"tips": [claimed]}))
        await me.averager._follower.follow_or_exclude(held(me), liar.id)
        assert me.tip[0] == 0
        level, others = me.averager._scheduler.invitees.holders(held(me), me.alive())
        assert liar.id not in level and liar.id not in others
        assert {peer.id for peer in peers[2:]} <= {*level, *others}
        await asyncio.sleep(DISTRUST_S + 0.1)
        meet([me, *peers[2:]])
        _, others = me.averager._scheduler.invitees.holders(held(me), {**me.alive(), liar.id: status})
        assert liar.id in others, "it is asked again later: it may have had a bad moment"

    run_scenario(scenario)


def test_exclusions_are_forgotten_once_they_are_long_over(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        follower = peers[0].averager._follower
        for number in range(50):
            follower._exclude(held(peers[0]), f"peer {number}")
            await asyncio.sleep(DISTRUST_S + MAX_DISTRUST_S + 1)
        assert list(follower._catch_up_state(held(peers[0])).excluded) == ["peer 49"]

    run_scenario(scenario)


@pytest.mark.parametrize("has_safeguard", [True, False])
def test_a_peer_undoes_a_last_commit_that_half_the_voters_refuse(
    run_scenario: RunScenario, has_safeguard: bool
) -> None:
    """The others have stopped training, so no commit of theirs turns this into a fork."""

    async def scenario(peers: list[Peer]) -> None:
        assert await open_round(peers) is not None
        await asyncio.sleep(1)
        learn(peers[0], 0.01, 100)
        assert await open_round(peers[:1]) is not None
        meet(peers)
        for peer in peers:
            peer.training = False
            peer.averager.begin_leaving()
            peer.start()
        await asyncio.sleep(3 * REFUSAL_S)
        assert (len({peer.tip for peer in peers}) == 1) is has_safeguard
        assert peers[0].tip[2] == 1100

    with contextlib.nullcontext() if has_safeguard else REVERTS["refused-commit"]():
        run_scenario(scenario)
