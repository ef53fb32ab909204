"""From commits to weights, between peers in one process: real books, codec, signatures and history; what carries their
calls is a loop. Who hears what first, and who misses what, is up to each test.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from simulators import simulated_swarm
from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import (
    Commit,
    Contributor,
    Part,
    PartResult,
    RoundProposal,
    make_commit,
    member_message,
    result_message,
)
from swarm.averaging.context import RoundContext
from swarm.averaging.fragment import Lifecycle
from swarm.averaging.held import HeldFragments
from swarm.averaging.state import policy
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.codec import compress
from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused, StateError
from swarm.events import Bus, Event, Round
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip
from swarm.train.boundary import Boundary
from tests.unit.averaging.reduce.support import reduce_part


class Peer:
    """Also stands in for the endpoint and the directory: its links lead to the other peers of `swarm`."""

    bytes_sent = bytes_received = 0

    def __init__(self, run: RunConfig, key: Keypair, layout: FragmentLayout, swarm: dict[str, Peer]) -> None:
        start = layout.flatten(
            {slot.name: torch.randn(slot.shape, generator=torch.Generator().manual_seed(3)) for slot in layout.slots}
        )
        self.key, self.layout, self.swarm, self.dead = key, layout, swarm, False
        self.events: list[Event] = []
        self.parameters = {name: torch.nn.Parameter(v.clone()) for name, v in layout.views(start)}
        self.ledger = Ledger(initial_state(0, start, 1), Drift(layout, self.parameters))
        self.context = RoundContext(run, key, self, self, Boundary(), Bus(self.events.append))  # type: ignore[arg-type]
        self.applier = CommitApplier(self.context, fragment=0, layout=layout, ledger=self.ledger)
        self.donor = Donor(lambda: [self.ledger.state], lambda: 0.0)
        self.learned = torch.zeros(layout.numel, dtype=torch.float64)
        self.trained = 0
        self.unheard: set[str] = set()
        self.applier.voters.abstains = lambda: True  # type: ignore[method-assign]
        self.context.trusted = swarm.keys()
        swarm[key.peer_id] = self

    @property
    def id(self) -> str:
        return self.key.peer_id

    @property
    def tip(self) -> tuple[int, str]:
        return self.ledger.state.version, self.ledger.state.digest

    def train(self, tokens: int) -> None:
        self.trained += tokens
        generator = torch.Generator().manual_seed(self.trained)
        noise = {name: torch.randn(p.shape, generator=generator) for name, p in self.parameters.items()}
        change = self.layout.flatten(noise)
        with torch.no_grad():
            for name, values in self.layout.views(change * 1e-3):
                self.parameters[name].add_(values)
        self.learned -= (change * 1e-3).double()
        self.ledger.trained(tokens)

    def drift(self) -> torch.Tensor:
        return self.ledger.state.weights.double() - self.layout.flatten(self.parameters).double()

    def maddrs(self, peer_id: str) -> list[str]:
        return []

    def alive(self) -> dict[str, Status]:
        others = [peer for peer in self.swarm.values() if peer is not self and peer.id not in self.unheard]
        return {peer.id: peer.status() for peer in others if not peer.dead}

    def status(self) -> Status:
        state = self.ledger.state
        tip = Tip(version=state.version, digest=state.digest, tokens=state.tokens)
        return Status(run_id=self.context.run.run_id, name="x", role="trainer", tips=[tip])

    def is_responsive(self, peer_id: str) -> bool:
        return False  # nobody pushes results here: they are fetched

    async def notify(self, *message: Any, deadline_s: float) -> None:
        pass

    async def call(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any],
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
    ) -> tuple[dict[str, Any], bytes]:
        await asyncio.sleep(0)
        other = self.swarm[peer_id]
        if other.dead or other is self:
            raise PeerGone("cannot reach it")
        answer = await other.answer(method, header)
        assert len(answer[1]) <= max_answer
        return answer

    async def answer(self, method: str, header: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
        if method == "result":
            data = self.context.results.get(header["hash"])
            if data is None:
                raise PeerRefused("this peer does not have those bytes")
            return {}, data
        if method == "commits":
            return {}, self.applier.history.answer(header)
        if method == "knows":
            return {"known": self.applier.history.attests(header["version"], header["digest"])}, b""
        if method == "manifest":
            return self.donor.manifest(header.get("digest"))
        if method == "credit":
            return {"credit": self.donor.state(header.get("digest")).credit}, b""
        return {}, await self.donor.chunk(header["digest"], header["index"])


def commit_of(members: list[Peer], contributors: list[Peer], *, nonce: int = 0, bits: int | None = None) -> Commit:
    """The round that the first member opens, as far as its commit; nobody has heard of it yet. One part, its own."""
    opener, layout = members[0], members[0].layout
    state = contributors[0].ledger.state
    proposal = RoundProposal(
        fragment=0,
        version=state.version + 1,
        base=state.digest,
        members=[peer.id for peer in members],
        parts=[Part(start=0, end=layout.num_blocks, reducer=0)],
        nonce=f"{nonce:016x}",
        push_s=5.0,
        bits=bits or policy.round_bits(opener.context.run, state.tokens),
    )
    bits, shape = proposal.bits, (layout.num_blocks, layout.num_fine_blocks)
    received, tokens = {}, {}
    for peer in contributors:
        assert peer.tip == contributors[0].tip
        offer = peer.ledger.contribute(proposal.id, proposal.version)
        data = compress.compress_values(offer.values, layout.num_fine_blocks, bits)
        received[peer.id], tokens[peer.id] = compress.decompress_values(data, *shape, bits), offer.tokens
        decode_sent = partial(compress.decompress_values, data, *shape, bits)
        peer.ledger.mark_sent(proposal.id, decode_sent)
    data, _, _ = reduce_part(received, tokens, torch.zeros(layout.numel), num_fine=layout.num_fine_blocks, bits=bits)
    in_order = sorted(contributors, key=members.index)
    listed = [Contributor(member=members.index(peer), tokens=tokens[peer.id]) for peer in in_order]
    digest = opener.context.results.put(data)
    signature = opener.key.sign(result_message(proposal.id, 0, listed, digest, digest)).hex()
    signatures = [peer.key.sign(member_message(proposal.id, tokens.get(peer.id, 0))).hex() for peer in members]
    results = [PartResult(hash=digest, signature=signature, worksheet=digest)]
    return make_commit(opener.key, proposal, listed, results, signatures)


@pytest.fixture
def peers(make_run: Callable[..., RunConfig], keys: list[Keypair], layout: FragmentLayout) -> list[Peer]:
    swarm: dict[str, Peer] = {}
    run = make_run({"total_tokens": 10**9, "warmup_tokens": 0}, tokens_per_round=100)
    return [Peer(run, key, layout, swarm) for key in keys[:4]]


def play(scene: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(scene, 30))


async def consider(commit: Commit, *peers: Peer) -> list[bool]:
    """The peers hear only the members of that round meanwhile; others would vote against it."""
    for peer in peers:
        peer.unheard = peer.swarm.keys() - commit.proposal.members
    applied = [await peer.applier.try_apply(commit) for peer in peers]
    for peer in peers:
        peer.unheard.clear()
    return applied


def test_a_commit_makes_everybody_equal(peers: list[Peer]) -> None:
    async def scene() -> None:
        for peer in peers:
            peer.train(10)
        for version in range(1, 6):
            peers[version % 4].train(10)
            ready = [peer for peer in peers if peer.ledger.pending_tokens]
            commit = commit_of([peers[version % 4], *(p for p in peers if p is not peers[version % 4])], ready)
            assert await consider(commit, *peers) == [True] * 4
            assert {peer.tip for peer in peers} == {(version, peers[0].ledger.state.digest)}
        assert await consider(commit, *peers) == [True] * 4, "once more changes nothing"
        assert peers[0].tip[0] == 5
        rounds = [event for event in peers[3].events if isinstance(event, Round)]
        assert [event.version for event in rounds] == [1, 2, 3, 4, 5] and rounds[0].contributors == 4
        committed = peers[0].ledger.state.tokens
        assert committed + sum(p.ledger.pending_tokens for p in peers) == sum(p.trained for p in peers)

    play(scene())


def test_commits_that_do_not_continue_the_history_are_ignored(peers: list[Peer]) -> None:
    async def scene() -> None:
        a, b = peers[:2]
        a.train(10)
        first = commit_of([a, b], [a])
        await consider(first, a)
        a.train(10)
        second = commit_of([a, b], [a])
        assert await consider(second, b) == [False], "there is a version between"
        assert await consider(first, b) == [True]
        forged = second.model_copy(update={"signature": first.signature})
        with pytest.raises(BadMessage):
            await b.applier.try_apply(forged)
        claimed = make_commit(a.key, second.proposal, [Contributor(member=0, tokens=10**6)], second.results, [])
        with pytest.raises(BadMessage, match="too many tokens"):
            await b.applier.try_apply(claimed)
        assert b.tip[0] == 1
        assert await consider(second, b) == [True]

    play(scene())


def test_a_commit_of_other_bits_than_the_run_has_is_refused(peers: list[Peer]) -> None:
    async def scenario() -> None:
        a, b = peers[:2]
        a.train(10)
        usual = policy.round_bits(a.context.run, 0)
        commit = commit_of([a, b], [a], bits=32 if usual < 32 else 8)
        with pytest.raises(BadMessage, match="other bits"):
            await consider(commit, b)
        assert b.tip[0] == 0

    play(scenario())


def test_result_bytes_come_from_whoever_has_them(peers: list[Peer]) -> None:
    async def scene() -> None:
        a, b, c, outsider = peers
        a.train(10)
        commit = commit_of([a, b, c], [a])
        assert await consider(commit, b) == [True]
        a.dead = True
        assert await consider(commit, c) == [True], "the owner is dead, another member has them"
        b.dead = c.dead = True
        before = outsider.tip
        with pytest.raises(NetworkError):
            await outsider.applier.try_apply(commit)
        assert outsider.tip == before, "nothing has changed"
        b.dead = False
        assert await outsider.applier.try_apply(commit, source=b.id)
        assert outsider.tip == b.tip == c.tip

    play(scene())


def test_wrong_bytes_are_not_taken_for_the_result(peers: list[Peer]) -> None:
    async def scene() -> None:
        a, b, c, _ = peers
        a.train(10)
        commit = commit_of([a, b, c], [a])
        true = a.context.results.get(commit.results[0].hash)
        assert true is not None
        a.context.results._by_hash[commit.results[0].hash] = true[:-1] + bytes([true[-1] ^ 1])
        with pytest.raises(NetworkError):
            await c.applier.try_apply(commit)
        b.context.results.put(true)
        assert await consider(commit, c) == [True]

    play(scene())


@pytest.mark.parametrize("worse_first", [True, False])
def test_of_two_commits_of_one_version_all_end_at_the_better(peers: list[Peer], worse_first: bool) -> None:
    async def scene() -> None:
        a, b, c, d = peers
        for peer in peers:
            peer.train(10)
        worse = commit_of([a, b, c, d], [a, b, c], nonce=1)
        d.train(90)
        better = commit_of([d, c, b, a], [d, c], nonce=2)
        order = [worse, better] if worse_first else [better, worse]
        for peer in (a, b, c):
            await peer.applier.try_apply(order[0])
            await peer.applier.try_apply(order[1])
        await d.applier.try_apply(better)
        assert {peer.tip for peer in peers} == {(1, d.ledger.state.digest)}
        assert [peer.ledger.pending_tokens for peer in peers] == [10, 10, 0, 0]
        for peer in (a, b):
            assert torch.allclose(peer.drift(), peer.learned, atol=1e-5)
        for peer in (c, d):
            sent = peer.ledger._contributions[better.proposal.id].absorbed_values()[:]
            assert torch.allclose(peer.drift(), peer.learned - sent, atol=1e-5), "only the quantization error is left"
            assert peer.applier.history.commit(1) == better

    play(scene())


@pytest.mark.parametrize(("nonce", "first"), [(1, 0), (1, 1), (3, 0), (5, 1), (7, 0)])
def test_of_two_commits_with_as_many_tokens_all_end_at_the_lower_digest(
    peers: list[Peer], nonce: int, first: int
) -> None:
    """As of two tips: with a rule for each, two peers could go where the other one came from."""

    async def scene() -> None:
        a, b, c, d = peers
        for peer in peers:
            peer.train(10)
        commits = [commit_of([a, b], [a, b], nonce=nonce), commit_of([c, d], [c, d], nonce=nonce + 1)]
        assert commits[0].tokens == commits[1].tokens
        await consider(commits[0], a)
        await consider(commits[1], d)
        lower = min(a.tip[1], d.tip[1])
        for peer in peers:
            for commit in (commits[first], commits[1 - first], commits[first]):
                await peer.applier.try_apply(commit)
        assert {peer.tip for peer in peers} == {(1, lower)}
        included = [a, b] if a.applier.history.commit(1) == commits[0] else [c, d]
        assert [peer.ledger.pending_tokens for peer in peers] == [0 if peer in included else 10 for peer in peers]

    play(scene())


def test_absent_peer_replays_the_commits(peers: list[Peer]) -> None:
    async def scene() -> None:
        a, b, late, _ = peers
        late.train(25)
        for _ in range(6):
            a.train(10)
            await consider(commit_of([a, b], [a]), a, b)
        assert await replay_commits(late.applier, b.id)
        assert late.tip == a.tip and late.ledger.pending_tokens == 25
        assert torch.allclose(late.drift(), late.learned, atol=1e-5)

    play(scene())


def test_commits_are_served_to_those_who_ask_properly(peers: list[Peer]) -> None:
    for since in (None, -1, "0", 1.0):
        with pytest.raises(BadMessage):
            peers[0].applier.history.answer({"since": since})
    for asked in ({}, {"to": 3}, {"to": "3", "digest": "a" * 64}, {"to": True, "digest": "a" * 64}):
        with pytest.raises(BadMessage):
            peers[0].applier.history.answer(asked)
    for asked in ({"since": 0}, {"to": 3, "digest": "a" * 64}):
        assert peers[0].applier.history.answer(asked) == b'{"commits":[]}'


@pytest.mark.parametrize("was_in_the_other", [True, False])
def test_the_loser_of_a_fork_moves_over_and_loses_nothing(peers: list[Peer], was_in_the_other: bool) -> None:
    """The lone peer has applied two commits of its own, while the others have made more. What its commits have
    absorbed is drift again."""

    async def scene() -> None:
        a, b, _, lone = peers
        a.train(20)
        lone.train(30)
        theirs = commit_of([a, b, lone], [a, lone] if was_in_the_other else [a], nonce=1)
        lone.train(60)
        its_own = commit_of([lone], [lone], nonce=2)
        await consider(theirs, a, b, peers[2])
        await consider(its_own, lone)
        lone.train(10)
        await consider(commit_of([lone], [lone], nonce=3), lone)
        assert lone.ledger.pending_tokens == 0
        lone.train(5)
        for _ in range(3):
            a.train(100)
            await consider(commit_of([a, b], [a]), a, b, peers[2])
        assert not await replay_commits(lone.applier, a.id), "no commits lead from here to there"
        await synchronizer(lone).download(lone.applier)
        assert lone.tip == a.tip == b.tip
        absorbed = 30 if was_in_the_other else 0
        assert lone.ledger.pending_tokens == lone.trained - absorbed
        committed, pending = a.ledger.state.tokens, sum(peer.ledger.pending_tokens for peer in peers)
        assert committed + pending == sum(peer.trained for peer in peers)
        if not was_in_the_other:
            assert torch.allclose(lone.drift(), lone.learned, atol=1e-5)
        assert not lone.applier.history.attests(1, "0" * 64) and lone.applier.history.attests(*a.tip)

    play(scene())


def synchronizer(peer: Peer) -> Synchronizer:
    held = HeldFragments(peer.context)
    held[0] = SimpleNamespace(index=0, applier=peer.applier, lifecycle=Lifecycle.READY)
    return Synchronizer(peer.context, held)


def test_download_tries_another_donor_if_a_version_is_dropped(peers: list[Peer]) -> None:
    """Found by scripts/faults.py: it was the first of equals each time, and each time it had gone on."""

    async def scene() -> None:
        late, *others = peers
        others[0].train(10)
        await consider(commit_of(others, others[:1]), *others)
        asked: list[Peer] = []

        def forgetful(peer: Peer) -> Callable[..., Any]:
            """The first one asked has gone on by the next question, as have all but who keeps it for whoever asks."""
            answer = peer.answer

            async def answers(method: str, header: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
                if method == "manifest" and header.get("digest") is None:
                    asked.append(peer)
                elif method in ("manifest", "chunk") and peer not in asked[1:]:
                    raise PeerRefused("this peer no longer has that version")
                return await answer(method, header)

            return answers

        for peer in others:
            peer.answer = forgetful(peer)  # type: ignore[method-assign]
        await synchronizer(late).sync_fragment(late.applier)
        assert late.tip == others[0].tip and len(asked) == 2 and asked[0] is not asked[1]

    play(scene())


@pytest.mark.parametrize("alone", [2, 5])
def test_a_parted_swarm_comes_together_and_loses_no_token(peers: list[Peer], alone: int) -> None:
    """Two went on by themselves for some rounds; the other two trained more. All that was learned is in the end in one
    history, or in a drift."""

    async def scene() -> None:
        left, right = peers[:2], peers[2:]
        for peer in peers:
            peer.train(10)
        await consider(commit_of(peers, peers), *peers)
        for _ in range(alone):
            for peer in right:
                peer.train(5)
            await consider(commit_of(right, right), *right)
            for peer in left:
                peer.train(20)
            await consider(commit_of(left, left), *left)
        for peer in right:
            assert peer.ledger.pending_tokens == 0
            peer.train(3)
            assert not await replay_commits(peer.applier, left[0].id)
            await synchronizer(peer).download(peer.applier)
            assert peer.tip == left[0].tip
            assert peer.ledger.pending_tokens == 5 * alone + 3
        pending = sum(peer.ledger.pending_tokens for peer in peers)
        assert left[0].ledger.state.tokens + pending == sum(peer.trained for peer in peers)
        await consider(commit_of(peers, right), *peers)
        assert {peer.ledger.pending_tokens for peer in peers} == {0}
        assert left[0].ledger.state.tokens == sum(peer.trained for peer in peers)
        assert {peer.tip for peer in peers} == {left[0].tip}

    play(scene())


def test_a_download_keeps_what_is_in_the_history_that_it_leads_to(peers: list[Peer]) -> None:
    """No fork: the peer's own last commit is part of what it downloads, and must not be taken back."""

    async def scene() -> None:
        a, b, c, late = peers
        late.train(40)
        await consider(commit_of([a, b, c, late], [late]), *peers)
        late.train(7)
        outstanding = commit_of([a, b, c, late], [late], nonce=5)
        late.train(3)
        await consider(outstanding, a, b, c)  # it goes away before it hears of this one
        for _ in range(2):
            a.train(10)
            await consider(commit_of([a, b], [a]), a, b, c)
        await synchronizer(late).download(late.applier)
        assert late.tip == a.tip
        assert late.ledger.pending_tokens == 3
        assert a.ledger.state.tokens + sum(p.ledger.pending_tokens for p in peers) == sum(p.trained for p in peers)

    play(scene())


def test_no_commit_follows_the_final_version(make_run, keys, layout):
    async def scene() -> None:
        run, swarm = make_run({"total_tokens": 1000, "warmup_tokens": 0}, tokens_per_round=100), {}
        new, old, absent = peers = [Peer(run, key, layout, swarm) for key in keys[:3]]
        new.train(500)
        old.train(500)
        await consider(commit_of(peers, [new, old]), *peers)
        assert new.applier.is_final()
        absent.train(500)
        assert await consider(commit_of(peers, [absent]), new) == [False]
        old.train(500)
        assert await consider(commit_of(peers, [old], nonce=1), new) == [False]

    play(scene())


@pytest.mark.parametrize("has_forked", [False, True])
def test_a_peer_abstains_after_a_download_only_if_it_has_left_its_history(peers: list[Peer], has_forked: bool) -> None:
    async def scene() -> None:
        late, *others = peers
        if has_forked:
            late.train(1)
            await consider(commit_of([late], [late]), late)
        others[0].train(10)
        await consider(commit_of(others, others[:1]), *others)
        del late.applier.voters.abstains
        late.applier.voters.poll(0.0)
        await synchronizer(late).download(late.applier)
        assert late.tip == others[0].tip and late.applier.voters.abstains() == has_forked

    play(scene())


def test_a_join_waits_for_a_holder_that_is_briefly_absent(peers: list[Peer]) -> None:
    async def scene() -> None:
        holder, late = peers[0], peers[1]
        peers[2].dead = peers[3].dead = True
        holder.train(10)
        await consider(commit_of([holder], [holder]), holder)
        joining = asyncio.ensure_future(synchronizer(late).sync_fragment(late.applier))
        await asyncio.sleep(0)
        holder.dead = True
        await asyncio.sleep(5)
        holder.dead = False
        assert await joining and late.tip == holder.tip

    simulated_swarm.play(scene())


def test_download_without_holders_fails(peers: list[Peer]) -> None:
    async def scene() -> None:
        for peer in peers[1:]:
            peer.dead = True
        with pytest.raises(StateError, match="no peer holds fragment 0"):
            await synchronizer(peers[0]).download(peers[0].applier)

    play(scene())


def test_a_newcomer_joins_only_where_it_has_to(peers: list[Peer]) -> None:
    async def scene() -> None:
        newcomer = peers[3]
        assert not await synchronizer(newcomer).sync_fragment(newcomer.applier), "all are at the start"
        peers[0].train(10)
        await consider(commit_of(peers[:3], peers[:1]), *peers[:3])
        assert await synchronizer(newcomer).sync_fragment(newcomer.applier)
        assert newcomer.tip == peers[0].tip

    play(scene())


def test_a_start_that_is_not_the_runs_is_replaced_even_at_the_same_tokens(peers: list[Peer]) -> None:
    async def scene() -> None:
        odd = peers[3]
        odd.applier.start_is_valid = False
        assert await synchronizer(odd).sync_fragment(odd.applier)
        assert odd.applier.start_is_valid and odd.tip == peers[0].tip

    play(scene())
