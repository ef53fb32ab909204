"""Members make some results of a round again, and so find reducers that invent theirs."""

import asyncio
import random
from dataclasses import replace

import pytest
import torch

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.reduce.robust import plain
from swarm.averaging.round import part_checks, worksheet
from swarm.averaging.state.layout import fragment_layout
from swarm.codec.quantise import QuantizedVector
from swarm.errors import PeerRefused
from swarm.model.fragments import FragmentSpec, TensorSpec

LAYOUT = fragment_layout(
    FragmentSpec(
        0,
        (0, 1),
        (
            TensorSpec("bias", (10,), needs_more_bits=True),
            TensorSpec("matrix", (64, 400), needs_more_bits=False),
        ),
    )
)


class Always(random.Random):
    """Checks a part of every round."""

    def random(self):
        return super().random() / 1000


class Never(random.Random):
    """Checks nothing."""

    def random(self):
        return 1.0


@pytest.fixture
def make_world(make_run, keys):
    """Call it inside a scenario: four peers that check all that they may; the last one may lie."""

    def make(bits=4, tokens_per_round=2000, max_round_s=20.0, **changes):
        run = make_run({"total_tokens": 10**9}, bits=bits, tokens_per_round=tokens_per_round, max_round_s=max_round_s)
        world = World(replace(run, **changes), LAYOUT, seed=1)
        for number, key in enumerate(keys[:4]):
            Peer(world, key).averager.context.chance = Always(number)
        return world

    return make


def reducer_of(peer):
    return peer.averager._fragments[0].rounds.member.reducer


def checks(peer):
    """What the checks of a peer find, from now on."""
    found, reputation = [], peer.averager.context.reputation

    def listen(what, real):
        def heard(peer_id, *why):
            found.append(what)
            real(peer_id, *why)

        setattr(reputation, what, heard)

    for what in ("passed", "failed", "evaded"):
        listen(what, getattr(reputation, what))
    return found


async def rounds(world, count):
    peers = list(world.peers.values())
    for peer in peers:
        peer.start()
    while min(peer.tip[0] for peer in peers) < count:
        await asyncio.sleep(1.0)


def history(peer):
    return peer.averager._fragments[0].applier.history


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 4, 32])
def test_honest_results_come_out_the_same_with_their_feedback(make_world, bits):
    async def scenario():
        world = make_world(bits)
        found = [checks(peer) for peer in world.peers.values()]
        await rounds(world, 8)
        assert sum(map(len, found)) > 16 and {what for one in found for what in one} == {"passed"}
        feedback = [one for peer in world.peers.values() for one in reducer_of(peer)._feedback.values()]
        assert all(one.worksheet.feedback for one in feedback) and bool(feedback) == (bits < 32)

    play(scenario())


@pytest.mark.nightly
def test_a_member_that_applies_commits_slowly_blames_no_reducer(make_world):
    async def scenario():
        world = make_world(tokens_per_round=10**6, max_round_s=100.0)
        slow, *others = world.peers.values()
        for other in others:
            other.averager.context.chance = Never()
        applier = slow.averager._fragments[0].applier
        make_state = applier._make_state

        async def make_state_slowly(*arguments):
            await asyncio.sleep(worksheet.KEPT_S + 2)
            return await make_state(*arguments)

        applier._make_state = make_state_slowly
        slow.averager._fragments[0].rounds.member.timing.patience_s = lambda proposal: 90.0  # as for a large fragment
        found = checks(slow)
        await rounds(world, 3)
        assert "evaded" not in found

    play(scenario())


@pytest.mark.nightly
def test_a_member_whose_requests_wait_on_its_uplink_blames_no_reducer(make_world):
    async def scenario():
        world = make_world(tokens_per_round=10**6, max_round_s=100.0)
        slow, *others = world.peers.values()
        for other in others:
            other.averager.context.chance = Never()
        call = slow.averager.context.call
        asked = []

        async def call_slowly(peer_id, method, *arguments, **options):
            if method == "work":
                asked.append(peer_id)
                await asyncio.sleep(worksheet.KEPT_S + 2)
            return await call(peer_id, method, *arguments, **options)

        slow.averager.context.call = call_slowly
        found = checks(slow)
        await rounds(world, 3)
        assert asked and "evaded" not in found

    play(scenario())


@pytest.mark.nightly
def test_a_replayed_commit_is_not_checked(make_world):
    async def scenario():
        world = make_world()
        await rounds(world, 1)
        peer = next(iter(world.peers.values()))
        for other in world.peers.values():
            await other.stop_training()
        await asyncio.sleep(worksheet.LONGEST_KEPT_S + 100)
        found = checks(peer)
        fragment = peer.averager._fragments[0]
        peer.averager._end_round(fragment, history(peer).commit(peer.tip[0]), fragment.ledger.previous)
        await asyncio.sleep(60)
        assert not found

    play(scenario())


def weights_as_it_likes(reducer):
    real = reducer.trust.judge
    reducer.trust.judge = lambda *known: (lambda verdict: plain({p: -3 * f for p, f in verdict.factors.items()}))(
        real(*known)
    )


def invents_feedback(reducer):
    def invent(proposal, part, real=reducer._feedback_for):
        feedback = real(proposal, part)
        junk = QuantizedVector.of(1e-4 * torch.randn((part.end - part.start) * 256))  # within the size limit
        return worksheet.Feedback(junk, feedback.version, feedback.worksheet) if feedback else None

    reducer._feedback_for = invent


def believes_two(reducer):
    """Nobody weighs more than twice the median, so one friend alone would not help."""
    reducer.trust.believed = lambda tokens, *, version: {
        peer_id: 10_000 if number < 2 else 1 for number, peer_id in enumerate(sorted(tokens))
    }


def shows_nothing(reducer):
    def refuse(header):
        raise PeerRefused("some other time")

    reducer.archive.answer = refuse


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("lies", [weights_as_it_likes, invents_feedback, believes_two, shows_nothing])
def test_reducer_that_invents_results_is_caught_and_excluded(make_world, lies):
    async def scenario():
        world = make_world()
        *honest, liar = world.peers.values()
        lies(reducer_of(liar))
        await rounds(world, 20)
        caught = [peer.averager.context.reputation.caught() for peer in honest]
        assert {peer_id for one in caught for peer_id in one} == {liar.id}
        newest = [history(honest[0]).commit(honest[0].tip[0] - number).proposal for number in range(4)]
        assert all(proposal.reducer_of(part) != liar.id for proposal in newest for part in proposal.parts)
        assert len({peer.tip[1] for peer in honest}) == 1

    play(scenario())


@pytest.mark.slow
def test_a_reducer_that_understates_the_tokens_of_others_fails_its_checks(make_world):
    async def scenario():
        world = make_world()
        *honest, liar = world.peers.values()
        real = reducer_of(liar).trust.judge
        reducer_of(liar).trust.judge = lambda *known: replace(real(*known), supported={honest[0].id: 1})
        found = [checks(peer) for peer in honest]
        await rounds(world, 4)
        assert any("failed" in one for one in found)

    play(scenario())


@pytest.mark.slow
def test_work_is_dropped_after_a_while_however_often_somebody_looks(make_world, monkeypatch):
    monkeypatch.setattr(worksheet, "LONGEST_KEPT_S", 3 * worksheet.KEPT_S)

    async def scenario():
        world = make_world()
        await rounds(world, 1)
        peer = next(iter(world.peers.values()))
        commit, archive, answers = history(peer).commit(1), reducer_of(peer).archive, 0
        [wanted, *_] = [
            result.worksheet
            for result, part in zip(commit.results, commit.proposal.parts, strict=True)
            if commit.proposal.reducer_of(part) == peer.id
        ]
        for other in world.peers.values():
            await other.stop_training()
        with pytest.raises(PeerRefused, match="no longer has"):
            while answers < 100:
                archive.answer({"worksheet": wanted, "item": "worksheet"})
                answers += 1
                await asyncio.sleep(worksheet.KEPT_S / 2)
        assert 5 <= answers <= 7

    play(scenario())


@pytest.mark.nightly
def test_a_part_of_all_results_is_checked(make_world, monkeypatch):
    monkeypatch.setattr(part_checks, "CHECKED", 0.1)

    async def scenario():
        world = make_world()
        peers = list(world.peers.values())
        for number, peer in enumerate(peers):
            peer.averager.context.chance = random.Random(number)
        found = [checks(peer) for peer in peers]
        await rounds(world, 20)
        parts = sum(len(history(peers[0]).commit(version).proposal.parts) for version in range(1, 21))
        assert 0.04 < sum(map(len, found)) / parts < 0.16

    play(scenario())


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_a_liar_is_found_within_ten_times_as_many_results_as_it_takes_for_one_check(make_world, seed):
    async def scenario():
        world = make_world()
        *honest, liar = world.peers.values()
        weights_as_it_likes(reducer_of(liar))
        for number, peer in enumerate(world.peers.values()):
            peer.averager.context.chance = random.Random(f"{seed}/{number}")
            peer.start()
        liar.averager.context.chance = Never()  # it would find all others wrong, and keep to itself
        made, seen = 0, 0
        while not any(peer.averager.context.reputation.caught() for peer in honest):
            await asyncio.sleep(1.0)
            for version in range(seen + 1, honest[0].tip[0] + 1):
                proposal, seen = history(honest[0]).commit(version).proposal, version
                made += sum(proposal.reducer_of(part) == liar.id for part in proposal.parts)
            assert made < 10 / part_checks.CHECKED
        assert {caught for peer in honest for caught in peer.averager.context.reputation.caught()} == {liar.id}

    play(scenario())
