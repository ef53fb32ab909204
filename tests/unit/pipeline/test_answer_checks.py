"""Answers to microbatches are checked: peers that invent gradients are caught, and honest ones are not."""

import asyncio
import random
from collections.abc import Collection
from typing import Any

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.errors import PeerRefused
from swarm.network.access import reputation
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire import records
from swarm.network.wire.background_tasks import TaskSet
from swarm.pipeline import microbatch_codec
from swarm.pipeline.answer_checks import MOST, SAVINGS, USUAL_RATE, AnswerChecks
from swarm.pipeline.messages import MicrobatchRequest
from swarm.pipeline.routing import TRUSTED_ANSWERS
from tests.seeds import slow
from tests.unit.pipeline.chains import Peer, World, finish, largest_error, sums
from tests.unit.pipeline.toy import HIDDEN, in_one_process, microbatches


class Liar(Peer):
    """Answers with invented gradients."""

    victims: Collection[str] | None = None
    """None: everybody"""
    num_lies = 0
    sends_numbers = True

    async def answer(self, asker: str, method: str, header: dict[str, Any], body: bytes) -> Answer:
        reply, gradient = await super().answer(asker, method, header, body)
        if method != "microbatch" or (self.victims is not None and asker not in self.victims):
            return reply, gradient
        self.num_lies += 1
        asked = records.parse(MicrobatchRequest, header)
        if not self.sends_numbers:
            return reply, b"\xff" * len(gradient)
        rng = torch.Generator().manual_seed(self.num_lies)
        invented = torch.randn((asked.sequences, asked.length, HIDDEN), generator=rng)
        return reply, microbatch_codec.encode_values(invented, asked.back_bits, rotated=asked.rotated)


def check_answers(peer: Peer, *, seed: int = 0) -> AnswerChecks:
    return AnswerChecks(
        peer.id,
        peer.chain,
        peer,
        peer.router,
        peer.reputation,
        numbers=peer.numbers,
        tasks=TaskSet(),
        rng=random.Random(seed),
    )


def trust_all(peer: Peer) -> None:
    """As after some seconds of work."""
    for peer_id in peer.world.peers:
        peer.router.estimate_of(peer_id).answers = TRUSTED_ANSWERS


def requests(world: World, peer: Peer) -> int:
    return sum(method == "microbatch" and sender == peer.id for sender, _, method, _ in world.messages)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("num_fragments", "seed"), [(2, 0), (2, 1), slow(3, 0)])
def test_a_trusted_peer_that_begins_to_invent_gradients_is_caught(num_fragments: int, seed: int) -> None:
    """In a middle stage it takes longer: a check costs more there, and so there are fewer."""

    async def scenario() -> None:
        world = World(num_fragments, seed=seed)
        origin, liar = Peer(world, "origin", 0, 1), Liar(world, "cheat", 1, 2)
        for stage in range(1, num_fragments):
            for name in "ab":
                Peer(world, f"{name}{stage}", stage, stage + 1)
        trust_all(origin)
        check_answers(origin, seed=seed)
        made, is_drawn = origin.origin(microbatches(2000, seed=seed))
        await made.run(until=lambda: is_drawn() or origin.reputation.is_caught(liar.id))
        print(f"{num_fragments} fragments: caught after {liar.num_lies} wrong answers")
        assert origin.reputation.caught() == [liar.id]
        assert liar.num_lies <= 10 / (USUAL_RATE / (num_fragments - 1))

    play(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("sends_numbers", [True, False])
def test_a_new_peer_that_invents_gradients_is_caught_at_once(sends_numbers: bool) -> None:
    async def scenario() -> None:
        world = World(2, seed=1)
        origin, liar = Peer(world, "origin", 0, 1), Liar(world, "cheat", 1, 2)
        liar.sends_numbers, honest = sends_numbers, [Peer(world, name, 1, 2) for name in "ab"]
        check_answers(origin)
        await finish([origin.origin(microbatches(40, seed=1))])
        assert origin.reputation.caught() == [liar.id] and liar.num_lies < 10
        assert all(origin.reputation.check_rate(peer.id, 0.0) == 0.0 for peer in honest)

    play(scenario())


@pytest.mark.slow
def test_the_gradients_of_checks_do_not_count() -> None:
    texts = microbatches(30, seed=2)
    wanted, _ = in_one_process(3, texts)

    async def scenario() -> None:
        world = World(3, seed=2)
        origin = Peer(world, "origin", 0, 1)
        others = [Peer(world, f"{name}{first}", first, first + 1) for first in (1, 2) for name in "ab"]
        for peer in (origin, *others):
            check_answers(peer)
        await finish([origin.origin(texts)])
        await asyncio.sleep(5.0)
        assert requests(world, origin) > len(texts) + 10, "there were checks"
        assert not any(len(peer.compute.gradients) or peer.chain._entries for peer in world.peers.values())
        assert largest_error(sums(world), wanted) < 1e-5
        assert not any(peer.reputation.check_rate(other.id, 0.0) for peer in others for other in others)

    play(scenario())


@pytest.mark.slow
def test_a_peer_is_not_blamed_for_a_gradient_that_it_was_sent() -> None:
    """One of the last stage invents gradients for a single peer before it, and is honest to those that check it."""

    async def scenario() -> None:
        world = World(3, seed=3)
        origin, misled = Peer(world, "origin", 0, 1), Peer(world, "misZed", 1, 2)
        for name in "ab":
            Peer(world, name, 1, 2)
        liar, _ = Liar(world, "cheat", 2, 3), Peer(world, "c", 2, 3)
        liar.victims = {misled.id}
        check_answers(origin)
        await finish([origin.origin(microbatches(60, seed=3))])
        assert liar.num_lies > 10 and not origin.reputation.check_rate(misled.id, 0.0)

    play(scenario())


@pytest.mark.slow
def test_tie_between_two_peers_blames_neither_and_costs_little() -> None:
    async def scenario() -> None:
        world = World(2, seed=4)
        origin, liar, honest = Peer(world, "origin", 0, 1), Liar(world, "cheat", 1, 2), Peer(world, "a", 1, 2)
        trust_all(origin)
        origin.reputation.on_accused("somebody", [liar.id, honest.id])
        check_answers(origin)
        await finish([origin.origin(microbatches(100, seed=4))])
        checks = requests(world, origin) - 100
        assert SAVINGS < checks <= SAVINGS + MOST * 100
        assert not origin.reputation.caught() and origin.reputation.check_rate(liar.id, 0.0) < 1.0

    play(scenario())


def test_caught_peer_is_avoided_and_refused() -> None:
    texts = microbatches(3, seed=5)

    async def scenario() -> None:
        world = World(2, seed=5)
        origin, liar = Peer(world, "origin", 0, 1), Liar(world, "cheat", 0, 2)
        for _ in range(reputation.FAILURES):
            origin.reputation.failed(liar.id, "gradients")
        training = asyncio.ensure_future(finish([origin.origin(texts)]))
        await asyncio.sleep(30.0)
        assert not requests(world, origin), "it waits, although that peer is there"
        honest = Peer(world, "a", 1, 2)
        await training
        assert not liar.num_lies and honest.compute.gradients.tokens(1)

        for _ in range(reputation.FAILURES):
            honest.reputation.failed(liar.id, "gradients")
        request = MicrobatchRequest(origin=liar.id, number=1, start=1, sequences=2, length=6, bits=32, back_bits=32)
        with pytest.raises(PeerRefused, match="failed this peer's verification"):
            await liar.call(honest.id, "microbatch", request.model_dump(), b"", deadline_s=5.0)

    play(scenario())
