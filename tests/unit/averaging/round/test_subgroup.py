"""Rounds of more holders than places: who has none comes with a member, is named in the commit, and gets the results.
Real peers on a made-up clock (simulation.py), and `plan.subgroup`, `givers` by themselves."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.commits.messages import Commit, RoundProposal
from swarm.averaging.commits.result_fetcher import sources_of_part
from swarm.averaging.state import policy
from swarm.averaging.state.layout import FragmentLayout
from swarm.config import SPOKEN_FORMATS, RunConfig
from swarm.errors import PeerRefused
from swarm.host.hardware.retention import MINIMAL_RETENTION
from swarm.network.wire.keys import Keypair
from tests.unit.averaging.four_peers import learn, meet, opener_of

KEYS = [Keypair(number.to_bytes(32, "big")) for number in range(1, 13)]
pytestmark = pytest.mark.usefixtures("no_threads")
MakeRun = Callable[..., RunConfig]


# ---- who falls to whom ----


@settings(max_examples=25, deadline=None)
@given(st.integers(2, 64), st.integers(0, 400), st.integers(1, 9))
def test_each_surplus_peer_is_in_one_subgroup(places: int, others: int, version: int) -> None:
    members, rest = [f"member {i}" for i in range(places)], [f"peer {i}" for i in range(others)]
    parties = {m: policy.select_subgroup(rest, members, m, fragment=0, version=version) for m in members}
    assert max(map(len, parties.values())) <= policy.MAX_SUBGROUP_PEERS - 1
    brought = Counter(peer_id for found in parties.values() for peer_id in found)
    assert set(brought) <= set(rest) and set(brought.values()) <= {1}
    some = rest[::2]  # who knows of fewer peers comes to the same about those
    for member, found in parties.items():
        seen = policy.select_subgroup(some, members, member, fragment=0, version=version)
        assert set(seen) >= set(found) & set(some)


def test_subgroups_change_between_versions() -> None:
    members, rest = [f"member {i}" for i in range(4)], [f"peer {i}" for i in range(200)]
    rounds = [
        {p for m in members for p in policy.select_subgroup(rest, members, m, fragment=0, version=v)}
        for v in range(1, 60)
    ]
    assert all(len(found) == 4 * (policy.MAX_SUBGROUP_PEERS - 1) for found in rounds)
    assert set().union(*rounds) == set(rest)


# ---- a crowded round ----


async def level(peers: list[Peer]) -> None:
    """All have heard of the round, and come to one tip."""
    await asyncio.sleep(10)
    assert len({peer.tip for peer in peers}) == 1


def crowd(
    make_run: MakeRun,
    layout: FragmentLayout,
    scenario: Any,
    *,
    count: int = 9,
    places: int = 3,
    format: int = SPOKEN_FORMATS[1],
    **averaging: Any,
) -> None:
    """`scenario(peers, open_round)`: each has learnt 0.1 and 100 tokens more than the one before."""

    async def told() -> None:
        run = make_run({"learning_rate": 10.0, "warmup_tokens": 0}, format=format, tokens_per_round=10_000, **averaging)
        world = World(run, layout, seed=5)
        peers = [Peer(world, key) for key in KEYS[:count]]
        for number, peer in enumerate(peers, start=1):
            peer.averager.is_serving = True
            learn(peer, 0.1 * number, 100 * number)
        meet(peers)

        async def open_round() -> Commit | None:
            names = [peer.id for peer in peers[:places]]
            return await opener_of(peers[0]).open(names[1:], names, crowded=True)

        await scenario(peers, open_round)

    with mock.patch.object(policy, "MAX_MEMBERS", places):
        play(told())


def test_round_with_three_places_includes_nine_peers(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        start = peers[0].averager.states()[0].weights.clone()
        commit = await open_round()
        assert commit is not None and len(commit.proposal.members) == 3 and len(commit.contributors) == 3
        assert {p: share.tokens for p, share in commit.contributions.items()} == {
            peer.id: 100 * number for number, peer in enumerate(peers, start=1)
        }
        await level(peers)
        assert peers[0].tip[::2] == (1, 4500)
        assert all(peer.averager.pending() == [0] for peer in peers)
        moved = peers[0].averager.states()[0].weights - start
        used = layout.flatten({name: torch.ones_like(p) for name, p in peers[0].parameters.items()}) > 0
        mean = 0.0
        numbers = {peer.id: number for number, peer in enumerate(peers, start=1)}
        for member, share in policy.contribution_shares({str(c.member): c.tokens for c in commit.contributors}).items():
            [one] = [c for c in commit.contributors if str(c.member) == member]
            brought = one.subgroup.tokens if one.subgroup else {commit.proposal.members[one.member]: one.tokens}
            mean += share * sum(0.1 * numbers[p] * weight for p, weight in policy.contribution_shares(brought).items())
        assert torch.allclose(moved[used], torch.full_like(moved[used], -mean), rtol=0.15)

    crowd(make_run, layout, scenario, robust=False, outer_learning_rate=1.0, outer_momentum=0.0, warm_steps=0)


def test_subgroup_spreads_its_requests_over_members(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        given_by: Counter[str] = Counter()
        for peer in peers:
            give = peer.methods["result"]

            async def counted(link: Any, header: Any, body: Any, me: str = peer.id, give: Any = give) -> Any:
                answer = await give(link, header, body)
                given_by[me] += 1
                return answer

            peer.methods["result"] = counted
        commit = await open_round()
        assert commit is not None
        await level(peers)
        parts = len(commit.results)
        assert sum(given_by.values()) == parts * 6, "each of six without a place has fetched each part once"
        for contributor in commit.contributors:
            guide = commit.proposal.members[contributor.member]
            others = len(contributor.subgroup.tokens) - 1 if contributor.subgroup else 0
            assert given_by[guide] <= parts + 1, f"its party of {others} has the rest of each other"

    crowd(make_run, layout, scenario)


def test_subgroup_survives_the_death_of_a_peer(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        await peers[8].kill()
        commit = await open_round()
        assert commit is not None
        assert set(commit.contributions) == {peer.id for peer in peers[:8]}

    crowd(make_run, layout, scenario)


def test_member_contributes_alone_if_its_subgroup_fails(
    make_run: MakeRun, layout: FragmentLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        for peer in peers[3:]:

            async def no(*_: object) -> Any:
                raise PeerRefused("not today")

            peer.methods["open"] = no
        commit = await open_round()
        assert commit is not None and set(commit.contributions) == {peer.id for peer in peers[:3]}
        assert all(one.subgroup is None or len(one.subgroup.tokens) == 1 for one in commit.contributors)
        assert [peer.averager.pending() for peer in peers[3:]] == [[100 * n] for n in range(4, 10)], "nothing is lost"

    crowd(make_run, layout, scenario)


def test_failed_round_frees_the_subgroup_and_keeps_its_drift(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        async def elsewhere(*_: object) -> Any:
            await asyncio.sleep(1)
            return {"elsewhere": True}, b""

        peers[2].methods["open"] = elsewhere
        assert await open_round() is None
        await asyncio.sleep(5)
        assert [peer.averager.pending() for peer in peers] == [[100 * n] for n in range(1, 10)]
        assert not any(peer.averager._fragments[0].rounds.member.in_round() for peer in peers)

    crowd(make_run, layout, scenario)


def test_member_with_little_memory_forms_no_subgroup(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        for peer in peers[:3]:
            peer.averager.context.retention = MINIMAL_RETENTION
        commit = await open_round()
        assert commit is not None and set(commit.contributions) == {peer.id for peer in peers[:3]}
        assert not any(one.subgroup for one in commit.contributors)

    crowd(make_run, layout, scenario)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "change",
    [
        {"tokens": {}},
        {"tokens": {"x": 5}},
        {"opening": "no"},
        "nonsense",
        {"tokens": 3},
    ],
)
def test_member_with_a_malformed_subgroup_is_left_out(make_run: MakeRun, layout: FragmentLayout, change: Any) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        liar = next(
            peer
            for peer in peers[1:3]
            if policy.select_subgroup(
                [other.id for other in peers[3:]], [other.id for other in peers[:3]], peer.id, fragment=0, version=1
            )
        )
        take_part = liar.methods["open"]

        async def lies(link: Any, header: dict[str, Any], body: bytes) -> Any:
            answer, data = await take_part(link, header, body)
            said = {**answer["party"], **change} if isinstance(change, dict) else change
            return {**answer, "party": said}, data

        liar.methods["open"] = lies
        names = [peer.id for peer in peers[:3]]
        commit = await opener_of(peers[0]).open(names[1:], names[:1], crowded=True)
        assert commit is not None and liar.id not in commit.contributions

    crowd(make_run, layout, scenario)


def test_no_subgroups_form_if_all_peers_fit(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        policy.MAX_MEMBERS = 9
        commit = await open_round()
        assert commit is not None and set(commit.contributions) == {peer.id for peer in peers[:3]}

    crowd(make_run, layout, scenario, format=1)  # in later formats three of nine are no majority


def test_crowded_rounds_have_four_bits_at_least(make_run: MakeRun, layout: FragmentLayout) -> None:
    async def scenario(peers: list[Peer], open_round: Any) -> None:
        commit = await open_round()
        assert commit is not None and commit.proposal.bits == 4
        for peer in peers:
            learn(peer, 0.1, 100)
        await level(peers)
        meet(peers)
        names = [peer.id for peer in peers]
        commit = await opener_of(peers[0]).open(names[1:], names)
        assert commit is not None and commit.proposal.bits == 1

    crowd(make_run, layout, scenario, bits=1)


@pytest.mark.slow
def test_peers_beyond_the_subgroups_take_turns(
    make_run: MakeRun, layout: FragmentLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy, "MAX_SUBGROUP_PEERS", 2)

    async def scenario(peers: list[Peer], open_round: Any) -> None:
        turns: Counter[str] = Counter()
        for _ in range(12):
            commit = await open_round()
            assert commit is not None and 3 <= len(commit.contributions) <= 6
            turns.update(commit.contributions.keys())
            for peer in peers:
                if peer.id not in commit.contributions:
                    await replay_commits(peer.averager._fragments[0].applier, peers[0].id)
            await level(peers)
            for peer in peers:
                learn(peer, 0.01, 100)
            meet(peers)
        assert set(turns) == {peer.id for peer in peers} and min(turns.values()) < 12

    crowd(make_run, layout, scenario, format=1)  # it names the members itself, and not the committee


# ---- whom to ask for results ----


def a_commit(signed_commit: Callable[..., Commit], **change: Any) -> Commit:
    commit = signed_commit()
    proposal = RoundProposal(**{**commit.proposal.model_dump(), "parts": commit.proposal.parts, **change})
    return commit.model_copy(update={"opening": proposal})


def test_members_ask_the_reducer_first_and_who_told_them_last(signed_commit: Callable[..., Commit]) -> None:
    commit = a_commit(signed_commit)
    proposal = commit.proposal
    found, relay = sources_of_part(commit, 0, me=proposal.members[1], source="somebody")
    assert found == [proposal.reducer_of(proposal.parts[0]), *proposal.members, "somebody"] and relay == ""


def test_the_rest_of_a_crowd_does_not_ask_the_same_members(signed_commit: Callable[..., Commit]) -> None:
    commit = a_commit(signed_commit, crowded=True)
    first = Counter(sources_of_part(commit, 0, me=f"peer {number}")[0][0] for number in range(400))
    assert set(first) == set(commit.proposal.members)
    assert max(first.values()) < 2 * 400 / len(first)
