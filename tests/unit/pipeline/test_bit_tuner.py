"""Stages use fewer bits only on a line that limits them, and only for a model that tolerates it."""

import asyncio
from unittest import mock

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.errors import BadMessage, PeerRefused
from swarm.network.wire import records
from swarm.pipeline import microbatch_codec
from swarm.pipeline.bit_tuner import KEPT_SAMPLES, BitTuner
from swarm.pipeline.messages import BLOCKS, BitLimits, Encoding, MicrobatchRequest
from swarm.pipeline.probes.codec_check import CodecCheck
from tests.unit.pipeline import chains, test_answer_checks, toy
from tests.unit.pipeline.chains import Peer, World, finish, largest_error, sums
from tests.unit.pipeline.test_answer_checks import Liar, check_answers
from tests.unit.pipeline.toy import LENGTH, VOCABULARY, in_one_process, microbatches

HIDDEN = 64
MOST = Encoding(8, 8, rotated=True)
ANY = BitLimits(0, allows_blocks=True)


def record(tuner, *, transfer_s, computing_s=1.0):
    """`transfer_s` is that of 8 bits."""
    for _ in range(KEPT_SAMPLES):
        tuner.record_transfer(1, MOST, transfer_s=transfer_s, computing_s=computing_s)


@pytest.mark.parametrize(
    ("transfer_s", "computing_s", "least_level", "expected"),
    [
        (0.4, 1.0, 0, (8, 8)),
        (0.03, 0.001, 0, (8, 8)),
        (0.6, 1.0, 0, (6, 6)),
        (5.0, 1.0, 0, (4, 4)),
        (5.0, 1.0, 1, (5, 4)),
        (5.0, 1.0, 3, (7, 7)),
        (0.4, 1.0, 5, (12, 8)),
    ],
)
def test_bits_follow_the_line_and_the_model(transfer_s, computing_s, least_level, expected):
    tuner = BitTuner(BLOCKS, hidden=576)
    record(tuner, transfer_s=5.0)  # outdated by the next samples
    record(tuner, transfer_s=transfer_s, computing_s=computing_s)
    assert tuner.choose(1, BitLimits(least_level, allows_blocks=False)) == (*expected, True)
    assert tuner.choose(1, ANY, may_save=False) == tuner.choose(2, ANY) == tuner.default == MOST


def test_validation_has_eight_bits_although_the_run_prefers_four():
    tuner = BitTuner(Encoding(4, 8), hidden=576)
    assert tuner.default == MOST and tuner.choose(1, ANY).bits == 4


@pytest.fixture
def wide_toy(monkeypatch):
    for module in toy, chains, test_answer_checks:
        monkeypatch.setattr(module, "HIDDEN", HIDDEN)
    monkeypatch.setattr(toy, "WEIGHT_STD", 0.1)
    monkeypatch.setattr(CodecCheck, "limits_for", mock.AsyncMock(return_value=ANY))  # probes need a real model


def slow_world(num_fragments, *, bits=8, adapts_bits=True, bytes_per_s=1000, delay_s=0.02):
    world = World(num_fragments, seed=0, bits=bits, back_bits=bits, delay_s=delay_s)
    world.adapts_bits = adapts_bits
    world.bytes_per_s = bytes_per_s
    return world


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected", "error"),
    [
        ({}, (4, 4, True), 0.15),
        ({"bytes_per_s": 1e9, "delay_s": 0.1}, (8, 8, False), 0.02),
        ({"adapts_bits": False}, (8, 8, False), 0.02),
        ({"bits": 32}, (32, 32, False), 1e-5),
    ],
    ids=["slow line", "distant fast line", "fixed bits", "exact run"],
)
def test_stages_choose_their_bits(wide_toy, options, expected, error):
    async def scenario():
        world = slow_world(3, **options)
        first, middle, _ = (Peer(world, name, index, index + 1) for index, name in enumerate("abc"))
        texts = microbatches(20, seed=0)
        await finish([first.origin(texts)])
        assert first.chain.bit_tuner.latest == middle.chain.bit_tuner.latest == expected
        sizes = [size for _, _, method, size in world.messages if method == "microbatch's answer"]
        assert sizes[-1] == microbatch_codec.values_bytes((2, LENGTH, HIDDEN), expected[1], rotated=expected[2])
        assert largest_error(sums(world), in_one_process(3, texts)[0]) < error

    play(scenario())


@pytest.mark.slow
def test_spot_checks_catch_only_the_liar_with_four_bits(wide_toy):
    async def scenario():
        world = slow_world(2)
        origin = Peer(world, "origin", 0, 1)
        record(origin.chain.bit_tuner, transfer_s=5.0)
        liar = Liar(world, "cheat", 1, 2)
        for name in "ab":
            Peer(world, name, 1, 2)
        check_answers(origin)
        await finish([origin.origin(microbatches(40, seed=1))])
        assert origin.reputation.caught() == [liar.id]

    play(scenario())


@pytest.mark.parametrize(("encoding", "admitted"), [(BLOCKS, 9), (Encoding(32, 8), 3)])
def test_wider_messages_get_fewer_of_the_slots_that_are_planned_for_messages(wide_toy, encoding, admitted):
    async def scenario():
        world = slow_world(2)
        origin, last = Peer(world, "origin", 0, 1), Peer(world, "b", 1, 2)
        last.chain.max_in_flight, last.chain.overflow = 10, 9
        request, body = request_with(encoding, origin)
        with pytest.raises(PeerRefused, match="too many"):
            for number in range(10):
                await last.chain.run_or_join(request.model_copy(update={"number": number}), body, asker=origin.id)
        assert last.compute.in_flight == admitted

    play(scenario())


def request_with(encoding, origin):
    fields = {"origin": origin.id, "number": 1, "start": 1, "sequences": 2, "length": LENGTH}
    request = records.parse(MicrobatchRequest, fields | encoding._asdict())
    hidden = torch.arange(2.0 * LENGTH * HIDDEN).sin().view(2, LENGTH, HIDDEN)
    body = microbatch_codec.encode_tokens(microbatches(1, seed=0)[0], vocabulary=VOCABULARY)
    return request, body + microbatch_codec.encode_values(hidden, encoding.bits, rotated=encoding.rotated)


def test_spot_checks_ignore_padding(wide_toy):
    async def scenario():
        origin = Peer(slow_world(2), "origin", 0, 1)
        request, _ = request_with(MOST, origin)
        gradient = torch.zeros(2, LENGTH, HIDDEN)
        empty = microbatch_codec.encode_values(gradient, 8, rotated=True)
        gradient[0, :2] = 1
        honest = microbatch_codec.encode_values(gradient, 8, rotated=True)
        checks = check_answers(origin)
        assert checks._cosine(request, honest, honest) == pytest.approx(1)
        assert checks._cosine(request, honest, empty) == 0

    play(scenario())


def test_repeated_request_is_answered_in_its_own_encoding(wide_toy):
    async def scenario():
        world = slow_world(2)
        origin = Peer(world, "origin", 0, 1)
        last = Peer(world, "b", 1, 2)

        async def gradient_with(encoding):
            request, body = request_with(encoding, origin)
            _, data = await last.chain.run_or_join(request, body, asker=origin.id)
            return microbatch_codec.decode_gradient(data, request, hidden=HIDDEN)

        first, *others = await asyncio.gather(*map(gradient_with, [Encoding(4, 4, True), MOST, Encoding(8, 8)]))
        assert all((other - first).norm() < 0.02 * first.norm() for other in others)
        assert last.compute.in_flight == 1

    play(scenario())


@pytest.mark.parametrize(
    ("options", "encoding"),
    [({"adapts_bits": False}, MOST), ({"bits": 32}, MOST), ({}, Encoding(8, 32, True)), ({}, Encoding(5, 8))],
)
def test_encoding_that_the_run_lacks_is_refused(wide_toy, options, encoding):
    async def scenario():
        world = slow_world(2, **options)
        origin = Peer(world, "origin", 0, 1)
        with pytest.raises(BadMessage, match="bits"):
            await Peer(world, "b", 1, 2).chain.run_or_join(*request_with(encoding, origin), asker=origin.id)

    play(scenario())
