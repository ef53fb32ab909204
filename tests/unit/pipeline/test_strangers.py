"""Peers that do not train, that are new, or that make their answers up, on a simulated network."""

import asyncio
from typing import Any

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.data.base.batch import Batch
from swarm.errors import PeerRefused
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire import records
from swarm.pipeline import microbatch_codec
from swarm.pipeline.messages import Hop, MicrobatchAnswer, MicrobatchRequest, MicrobatchVerdict
from swarm.pipeline.routing import TRUSTED_ANSWERS
from tests.unit.pipeline.chains import Peer, Visitor, World, finish, largest_error, sums
from tests.unit.pipeline.toy import HIDDEN, VOCABULARY, in_one_process, microbatches


class Inventor(Peer):
    """Computes nothing, and answers at once with a loss and a gradient of its own."""

    async def answer(self, asker: str, method: str, header: dict[str, Any], body: bytes) -> Answer:
        if method != "microbatch":
            return {"missing": []}, b""
        asked = records.parse(MicrobatchRequest, header)
        gradient = torch.full((asked.sequences, asked.length, HIDDEN), 0.01)
        path = [Hop(peer_id=self.id, start=asked.start, end=self.world.num_fragments)]
        answer = MicrobatchAnswer(loss=0.01, path=path, service_s=1e-4)
        return answer.model_dump(), microbatch_codec.encode_values(gradient, asked.back_bits)


def test_text_of_a_peer_that_does_not_train_is_not_learned() -> None:
    (tokens,) = microbatches(1, seed=1)
    _, losses = in_one_process(2, [tokens])

    async def scenario() -> None:
        world = World(2, seed=1)
        whole, middle, visitor = Peer(world, "a", 0, 2), Peer(world, "b", 1, 2), Visitor(world, "guest")
        body = microbatch_codec.encode_tokens(tokens, vocabulary=VOCABULARY)
        asked = MicrobatchRequest(
            origin=visitor.id, number=1, start=0, sequences=2, length=tokens.shape[1], bits=32, back_bits=32
        )
        for request, peer in [(asked, whole), (asked.model_copy(update={"start": 1, "origin": whole.id}), middle)]:
            with pytest.raises(PeerRefused, match="only peers that train"):
                await visitor.call(peer.id, "microbatch", request.model_dump(), body, deadline_s=5.0)
            assert peer.compute.in_flight == 0 and not peer.chain._entries
        assert await visitor.guest.loss(Batch(tokens)) == pytest.approx(losses[0], rel=1e-6), "but it may ask"

    play(scenario())


def test_a_newcomer_whose_status_comes_late_is_refused_and_not_avoided() -> None:
    texts = microbatches(6, seed=2)
    wanted, _ = in_one_process(2, texts)

    async def scenario() -> None:
        world = World(2, seed=2)
        newcomer, peer = Peer(world, "new", 0, 1), Peer(world, "peer", 1, 2)
        newcomer.forgotten = True
        asyncio.get_running_loop().call_later(1.5, setattr, newcomer, "forgotten", False)
        began = asyncio.get_running_loop().time()
        await finish([newcomer.origin(texts)])
        assert newcomer.router.num_failed == 0 and not newcomer.router.is_banned(peer.id)
        assert 1.5 < asyncio.get_running_loop().time() - began < 4.0
        assert largest_error(sums(world), wanted) < 1e-5

    play(scenario())


def test_the_work_of_a_dead_origin_is_not_begun_again_elsewhere() -> None:
    """Its verdict would never come."""
    (tokens,) = microbatches(1, seed=3)

    async def scenario() -> None:
        world = World(3, seed=3)
        origin, middle, last = (Peer(world, name, i, i + 1) for i, name in enumerate("abc"))
        asking = asyncio.ensure_future(origin.chain.run_own(0, Batch(tokens)))
        await asyncio.sleep(0.1)  # the middle one has it
        origin.kill()
        origin.forgotten = True
        await asyncio.sleep(1.0)
        assert middle.work.urgencies and not last.work.urgencies
        asking.cancel()

    play(scenario())


def test_a_new_peer_that_invents_its_answers_gets_few_microbatches() -> None:
    async def scenario() -> None:
        world = World(2, seed=4)
        origin, honest = Peer(world, "origin", 0, 1), Peer(world, "honest", 1, 2)
        training = asyncio.ensure_future(finish([origin.origin(microbatches(40, seed=4), credit=4)]))
        while len(origin.losses) < 10:
            await asyncio.sleep(0.1)
        origin.router.estimate_of(honest.id).answers = TRUSTED_ANSWERS  # as after eight seconds
        inventor = Inventor(world, "inventor", 1, 2)
        world.messages.clear()
        await training
        sent = [to for _, to, method, _ in world.messages if method == "microbatch"]
        assert 1 <= sent.count(inventor.id) <= sent.count(honest.id) / 3

    play(scenario())


def test_subscribers_see_requests_and_answers() -> None:
    (tokens,) = microbatches(1, seed=6)

    async def scenario() -> None:
        world = World(2, seed=6)
        origin, last = Peer(world, "origin", 0, 1), Peer(world, "end", 1, 2)
        seen: list[tuple[Any, ...]] = []
        origin.chain.downstream.subscribe(lambda *both: seen.append(both))
        answer = await origin.chain.run_own(7, Batch(tokens))
        ((peer_id, request, body, answered, gradient),) = seen
        assert (peer_id, request.key, answered.loss) == (last.id, (origin.id, 7, 1), answer.loss)
        batch, hidden = microbatch_codec.decode_microbatch(request, body, vocabulary=VOCABULARY, hidden=HIDDEN)
        assert torch.equal(batch.tokens, tokens) and hidden is not None and hidden.shape == (*tokens.shape, HIDDEN)
        assert len(gradient) == microbatch_codec.values_bytes((*tokens.shape, HIDDEN), 32)

    play(scenario())


def test_verdicts_of_one_origin_do_not_let_another_ones_microbatch_begin_again() -> None:
    (tokens,) = microbatches(1, seed=7)
    wanted, _ = in_one_process(2, [tokens])

    async def scenario() -> None:
        world = World(2, seed=7)
        origin, other, last = Peer(world, "origin", 0, 1), Peer(world, "other", 0, 1), Peer(world, "end", 1, 2)
        sent: list[tuple[MicrobatchRequest, bytes]] = []
        origin.chain.downstream.subscribe(lambda peer_id, request, body, *_: sent.append((request, body)))
        await finish([origin.origin([tokens])])
        for first in range(0, 2**14, 256):
            made_up = [MicrobatchVerdict(number=number, start=1, end=2) for number in range(first, first + 256)]
            await last.chain.apply_verdicts(other.id, made_up)
        with pytest.raises(PeerRefused, match="that microbatch is done"):
            await last.chain.run_or_join(*sent[0], asker=origin.id)
        assert largest_error(sums(world), wanted) < 1e-5

    play(scenario())
