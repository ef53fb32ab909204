"""One opener and what befalls its round: who is left out, who is asked again, when it gives up. The protocol is the
real one on a made-up clock and network (simulation.py); nobody opens rounds by itself here."""

import asyncio
from typing import Any

import pytest

from simulators.simulated_swarm import Peer
from swarm.averaging.commits.messages import Commit
from swarm.averaging.round.member import BUSY_REASON
from swarm.averaging.round.opener import OPENING_ATTEMPTS
from swarm.errors import PeerRefused
from tests.unit.averaging.four_peers import RunScenario, meet, open_round, opener_of, stay_in_touch


def contributors(commit: Commit) -> dict[str, int]:
    return {commit.proposal.members[c.member]: c.tokens for c in commit.contributors}


def reducers(commit: Commit) -> set[str]:
    return {commit.proposal.reducer_of(part) for part in commit.proposal.parts}


def test_commit_has_all_work_and_reaches_all_peers(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        began = asyncio.get_running_loop().time()
        commit = await open_round(peers)
        assert commit is not None
        assert asyncio.get_running_loop().time() - began < 2.5, "four legs of 0.05 to 0.75 s"
        assert contributors(commit) == {peer.id: 100 * number for number, peer in enumerate(peers, start=1)}
        assert reducers(commit) <= {peer.id for peer in peers} and len(reducers(commit)) == min(4, 3), "three blocks"
        await asyncio.sleep(1)
        assert len({peer.tip for peer in peers}) == 1 and peers[0].tip[::2] == (1, 1000)
        assert all(peer.averager.pending() == [0] for peer in peers)

    run_scenario(scenario)


def test_members_learn_from_the_proposal_how_to_reach_each_other(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        met: dict[str, dict[str, list[str]]] = {peer.id: {} for peer in peers}
        for peer in peers:
            peer.add_contact = met[peer.id].__setitem__
        assert await open_round(peers) is not None
        everybody = {peer.id: peer.maddrs(peer.id) for peer in peers}
        assert all(met[peer.id] == everybody for peer in peers[1:]) and met[peers[0].id] == {}

    run_scenario(scenario)


def test_lone_peer_commits_by_itself(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        commit = await open_round(peers[:1])
        assert commit is not None and contributors(commit) == {peers[0].id: 100} and peers[0].tip[0] == 1

    run_scenario(scenario)


def test_no_commit_is_made_without_work(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        assert await open_round(peers) is not None
        await asyncio.sleep(1)
        assert await open_round(peers) is None and {peer.tip[0] for peer in peers} == {1}

    run_scenario(scenario)


def test_better_ranked_opener_ends_the_round_without_blame(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        asked = []

        async def busy(*_: object) -> Any:
            asked.append(1)
            raise PeerRefused(f"{BUSY_REASON} with the round of another")

        peers[2].methods["open"] = busy
        assert await open_round(peers) is None
        assert len(asked) == 1, "it does not try again: the other one's round will come"
        await asyncio.sleep(2)
        assert [peer.averager.pending() for peer in peers] == [[100], [200], [300], [400]]
        assert not any(peer.averager._fragments[0].rounds.member.in_round() for peer in peers), "all are free again"

    run_scenario(scenario)


def test_a_reducer_that_dies_is_given_nothing_in_the_next_attempt(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        await peers[1].kill()
        commit = await open_round(peers)
        assert commit is not None
        assert peers[1].id not in contributors(commit) and peers[1].id not in reducers(commit)
        assert contributors(commit) == {peers[0].id: 100, peers[2].id: 300, peers[3].id: 400}

    run_scenario(scenario)


def test_member_that_dies_before_sending_is_left_out(run_scenario: RunScenario) -> None:
    """It has answered the proposal, so the reducers wait for it; the opener asks them for a result without it."""

    async def scenario(peers: list[Peer]) -> None:
        victim = peers[3]
        take_part = victim.averager._fragments[0].rounds.member.take_part

        async def and_die(*arguments: Any) -> dict[str, Any]:
            answer = await take_part(*arguments)
            asyncio.get_running_loop().call_later(0.9, lambda: asyncio.ensure_future(victim.kill()))
            return answer

        async def not_yet(*arguments: Any) -> None:
            await asyncio.sleep(100)

        member = victim.averager._fragments[0].rounds.member
        member.take_part, member._push = and_die, not_yet  # type: ignore[method-assign]
        commit = await open_round(peers, reducers=peers[:3])
        assert commit is not None
        assert contributors(commit) == {peers[0].id: 100, peers[1].id: 200, peers[2].id: 300}
        await asyncio.sleep(1)
        assert len({peer.tip for peer in peers[:3]}) == 1
        assert victim.averager.ledgers()[0].pending_tokens == 400, "what it has learnt is still its own"

    run_scenario(scenario)


def test_half_of_the_living_are_not_enough(run_scenario: RunScenario) -> None:
    """They do not answer, though they are heard: perhaps it is this peer that is cut off."""

    async def scenario(peers: list[Peer]) -> None:
        for silent in peers[2:]:

            async def never(*_: object) -> Any:
                await asyncio.sleep(10_000)

            silent.methods["open"] = never
        beats = asyncio.ensure_future(keep_meeting(peers))
        assert await open_round(peers) is None
        beats.cancel()
        assert {peer.tip[0] for peer in peers} == {0}
        assert [peer.averager.pending() for peer in peers] == [[100], [200], [300], [400]]

    run_scenario(scenario)


async def keep_meeting(peers: list[Peer]) -> None:
    while True:
        meet(peers)
        await asyncio.sleep(1)


def test_one_silent_peer_is_left_out(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        async def never(*_: object) -> Any:
            await asyncio.sleep(10_000)

        peers[3].methods["open"] = never
        beats = asyncio.ensure_future(keep_meeting(peers))
        commit = await open_round(peers, reducers=peers[:3])
        beats.cancel()
        assert commit is not None and peers[3].id not in contributors(commit) and len(contributors(commit)) == 3

    run_scenario(scenario)


def test_a_member_at_another_version_is_named_and_nothing_is_committed(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        assert await open_round(peers[1:]) is not None  # the first one never hears of it
        await asyncio.sleep(1)
        assert await open_round(peers) is None
        assert set(opener_of(peers[0]).at_other_version) <= {peer.id for peer in peers[1:]}
        assert opener_of(peers[0]).at_other_version and peers[0].tip[0] == 0

    run_scenario(scenario)


def test_persistently_refusing_reducers_end_the_round(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        asked = []

        async def no(*_: object) -> Any:
            asked.append(1)
            raise PeerRefused("not today")

        for peer in peers[1:]:
            peer.methods["open"] = no
        commit = await open_round(peers, reducers=peers[1:])
        assert len(asked) <= 3 * OPENING_ATTEMPTS
        assert commit is None and len(asked) >= OPENING_ATTEMPTS, "one reducer is lost in each attempt"
        await asyncio.sleep(2)
        assert [peer.averager.pending() for peer in peers] == [[100], [200], [300], [400]]
        assert not any(peer.averager._fragments[0].rounds.member.in_round() for peer in peers)

    run_scenario(scenario)


@pytest.mark.parametrize("answer", [{"tokens": -1}, {"tokens": True}, {"tokens": "9"}, {"tokens": 10**9}, {}])
def test_malformed_answer_counts_as_a_refusal(run_scenario: RunScenario, answer: dict[str, Any]) -> None:
    async def scenario(peers: list[Peer]) -> None:
        async def odd(*_: object) -> Any:
            return answer, b""

        peers[3].methods["open"] = odd
        commit = await open_round(peers, reducers=peers[:3])
        assert commit is not None and peers[3].id not in contributors(commit)

    run_scenario(scenario)


@pytest.mark.parametrize("asked", [False, True])
def test_a_reducer_that_signs_nothing_valid_is_given_nothing(run_scenario: RunScenario, asked: bool) -> None:
    """Its result would make a commit that everybody refuses, round after round."""

    async def scenario(peers: list[Peer]) -> None:
        bad = peers[1].averager._fragments[0].rounds.member.reducer
        made = bad._reduce

        async def forged(*arguments: Any) -> Any:
            return (await made(*arguments)).model_copy(update={"signature": "0" * 128})

        bad._reduce = forged  # type: ignore[method-assign]
        sent = bad._context.notify

        async def send(peer_id: str, method: str, header: dict[str, Any], body: bytes, deadline_s: float) -> None:
            if method != "reduced":
                await sent(peer_id, method, header, body, deadline_s)
            elif not asked:
                await sent(peer_id, method, {**header, "signature": "0" * 128}, body, deadline_s)

        bad._context.notify = send
        beats = asyncio.ensure_future(keep_meeting(peers))
        commit = await open_round(peers)
        beats.cancel()
        assert commit is not None and peers[1].id not in reducers(commit)
        await asyncio.sleep(2)
        assert {peer.tip[0] for peer in peers} == {1} and len({peer.tip for peer in peers}) == 1

    run_scenario(scenario)


def test_opener_yields_to_another_proposal_at_once(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        proposal = asyncio.ensure_future(open_round(peers))
        await asyncio.sleep(0.05)
        assert not proposal.done()
        opener_of(peers[0]).yield_to("0" * 64)
        assert await proposal is None
        await asyncio.sleep(2)
        assert all(peer.tip[0] == 0 for peer in peers)
        assert [peer.averager.pending() for peer in peers] == [[100], [200], [300], [400]]
        assert await open_round(peers) is not None, "and can open the next one"

    run_scenario(scenario)


def test_two_openers_at_the_same_moment_make_one_history(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        commits = await asyncio.gather(
            open_round(peers), open_round(peers[::-1]), open_round([peers[1], peers[0], *peers[2:]])
        )
        await asyncio.sleep(5)
        assert len({peer.tip for peer in peers}) == 1
        assert sum(commit is not None for commit in commits) <= 1 or peers[0].tip[0] == 1
        total = peers[0].tip[2] + sum(peer.averager.pending()[0] for peer in peers)
        assert total == 1000, "no token lost, none twice"
        if any(peer.averager.pending() != [0] for peer in peers):
            assert await open_round(peers) is not None, "nobody is still busy with one that came to nothing"
            await asyncio.sleep(2)
        assert {peer.tip[2] for peer in peers} == {1000}

    run_scenario(scenario)


def test_round_with_too_few_tokens_is_not_committed(run_scenario: RunScenario) -> None:
    """A step of a `sync` run is all of it: what was said before the last commit is not there any more."""

    async def scenario(peers: list[Peer]) -> None:
        names = [peer.id for peer in peers]
        assert await opener_of(peers[0]).open(names[1:], names, at_least=1001) is None
        await asyncio.sleep(1)
        assert [peer.averager.pending() for peer in peers] == [[100], [200], [300], [400]]
        commit = await opener_of(peers[0]).open(names[1:], names, at_least=1000)
        assert commit is not None and commit.tokens == 1000

    run_scenario(scenario)


def test_lost_contribution_fails_a_round_that_needs_all(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        names = [peer.id for peer in peers]
        pushes = 0

        async def swallow(*_: object) -> Any:
            nonlocal pushes
            pushes += 1
            return {}, b""

        for reducer in peers:
            real = reducer.methods["push"]

            async def push(link: Any, header: dict[str, Any], body: bytes, real: Any = real) -> Any:
                return await (swallow() if link.peer_id == peers[3].id else real(link, header, body))

            reducer.methods["push"] = push
        assert await opener_of(peers[0]).open(names[1:], names, at_least=1000) is None
        assert pushes > 0
        stay_in_touch(peers)
        commit = await opener_of(peers[0]).open(names[1:], names)
        assert commit is not None and commit.tokens == 600, "without that need the others go on"

    run_scenario(scenario)
