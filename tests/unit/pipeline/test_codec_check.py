"""Probes find the fewest bits between stages with which the gradient stays right."""

import asyncio

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from simulators.simulated_swarm import play
from swarm.data.base.batch import Batch
from swarm.errors import BadMessage, PeerRefused
from swarm.model.fragments import cut
from swarm.model.stage import Stage
from swarm.model.structure import Structure, assume_structure
from swarm.network.wire import records
from swarm.pipeline.bit_tuner import BitTuner
from swarm.pipeline.messages import BLOCKS, EXACT_LIMITS, LEVELS, PROBE_TOKENS, Hop, MicrobatchAnswer, MicrobatchRequest
from swarm.pipeline.probes import codec_check
from swarm.pipeline.probes.codec_check import KEPT_CHECKS, LONGEST_INTERVAL_TOKENS, CodecCheck, probe_row
from swarm.pipeline.work_queue import FORWARD
from tests.unit.pipeline import chains
from tests.unit.pipeline.chains import Peer, Visitor, World, finish, sums

HIDDEN, VOCABULARY, LENGTH, STAGES = 64, 50, 32, 3
ROWS = list(torch.randint(VOCABULARY, (16, 1, LENGTH), generator=torch.Generator().manual_seed(0)))
ROW = Batch(ROWS[0])


def tiny_model(sharpness=1.0, *, layer=-1, dropout=0.0):
    """As in Pythia, sharp attention in a late layer makes the gradient sensitive to the values before it."""
    shape = {"hidden_size": HIDDEN, "intermediate_size": HIDDEN, "num_attention_heads": 2, "num_hidden_layers": STAGES}
    config = AutoConfig.for_model("gpt_neox", vocab_size=VOCABULARY, hidden_dropout=dropout, **shape)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)
    assume_structure(model, Structure())
    model.base_model.layers[layer].attention.query_key_value.weight.data.view(2, 3, -1)[:, :2] *= sharpness
    return model


def pipeline(monkeypatch, make_model, *, bits=8, bytes_per_s=1e9):
    monkeypatch.setattr(chains, "Toy", lambda count: Stage.whole(make_model()))
    monkeypatch.setattr(chains, "fragments_of", lambda count: dict(enumerate(cut(make_model(), count))))
    for name, value in {"HIDDEN": HIDDEN, "VOCABULARY": VOCABULARY, "LENGTH": LENGTH}.items():
        monkeypatch.setattr(chains, name, value)
    world = World(STAGES, seed=0, bits=bits, back_bits=8)
    world.adapts_bits = True
    world.bytes_per_s = bytes_per_s
    return [Peer(world, name, index, index + 1) for index, name in enumerate("abc")]


def cosine_with_exact(world, model):
    for row in ROWS:
        model(row, labels=row).loss.backward()
    found = sums(world)
    pairs = [(found[name].flatten(), one.grad.flatten()) for name, one in model.named_parameters() if "layers" in name]
    return float(torch.cosine_similarity(*(torch.cat(side) for side in zip(*pairs, strict=True)), dim=0))


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("sharpness", "layer", "options", "expected"),
    [
        pytest.param(60, -1, {}, 12, id="sensitive, fast line"),
        pytest.param(60, 1, {"bytes_per_s": 1000}, 12, id="sensitive in the middle, slow line"),
        pytest.param(60, -1, {"bits": 4}, 12, id="sensitive, although the run prefers 4 bits"),
        pytest.param(1, -1, {}, 8, id="robust, fast line"),
        pytest.param(1, -1, {"bytes_per_s": 1000}, 4, id="robust, slow line"),
        pytest.param(1, -1, {"bits": 4}, 4, id="robust, and the run prefers 4 bits"),
    ],
)
def test_stages_send_the_bits_that_the_gradient_needs(monkeypatch, sharpness, layer, options, expected):
    if not options:  # on a fast line, the first check would come after these rows
        monkeypatch.setattr(BitTuner, "needs_rounding", lambda tuner: True)

    async def scenario():
        first, middle, last = pipeline(monkeypatch, lambda: tiny_model(sharpness, layer=layer), **options)
        await finish([first.origin(ROWS, credit=1)])
        assert [peer.compute.gradients.tokens(peer.first) for peer in (first, middle, last)] == [len(ROWS) * LENGTH] * 3
        assert cosine_with_exact(first.world, tiny_model(sharpness, layer=layer)) > 0.95
        assert first.chain.bit_tuner.latest == middle.chain.bit_tuner.latest
        assert first.chain.bit_tuner.latest.bits == expected

    play(scenario())


def test_a_slow_line_between_later_stages_brings_the_first_check_forward(monkeypatch):
    async def scenario():
        first, middle, _ = pipeline(monkeypatch, tiny_model)
        origin, until = first.origin(ROWS[:2], credit=1)
        for _ in range(3):
            middle.chain.bit_tuner.record_transfer(2, LEVELS[-1], transfer_s=10.0, computing_s=1.0)
        await origin.run(until=until)
        assert not first.chain.bit_tuner.needs_rounding() and origin.codec_check.limits != EXACT_LIMITS

    play(scenario())


def test_a_probe_sees_no_dropout_and_trains_nothing(monkeypatch):
    async def scenario():
        peers = pipeline(monkeypatch, lambda: tiny_model(dropout=0.5))
        answer = await peers[0].chain.infer_own(1, ROW, is_probe=True, **BLOCKS._asdict())
        assert 0 < answer.squared_error < 0.05**2 * answer.squared_norm and len(answer.path) == STAGES
        assert all(peer.work.urgencies == {FORWARD} for peer in peers)
        assert not any(peer.compute.in_flight or not peer.stage.model.training for peer in peers)
        assert all(weight.grad is None for weight in peers[1].stage.model.base_model.layers.parameters())

    play(scenario())


def test_a_probe_of_unshared_text_reaches_no_other_peer(monkeypatch):
    async def scenario():
        first, _, last = pipeline(monkeypatch, tiny_model)
        first.chain.own_route = [first.id, last.id]
        origin, _ = first.origin([])
        await origin.codec_check.check(ROW)
        assert origin.codec_check.limits == EXACT_LIMITS and not first.world.messages

    play(scenario())


def test_only_a_trainer_may_send_a_probe_and_only_a_short_one(monkeypatch):
    async def scenario():
        first, _, _ = pipeline(monkeypatch, tiny_model)
        guest = Visitor(first.world, "guest")
        fields = {"origin": guest.id, "number": 1, "start": 0, "sequences": 1, "length": 8}
        fields |= {"train": False, "is_probe": True}
        with pytest.raises(PeerRefused, match="only peers that train"):
            await first.chain.run_or_join(records.parse(MicrobatchRequest, fields), b"", asker=guest.id)
        for change in {"sequences": 2}, {"length": PROBE_TOKENS + 1}, {"train": True}:
            with pytest.raises(BadMessage):
                records.parse(MicrobatchRequest, fields | change)

    play(scenario())


class Model:
    """Answers probes with an error that halves with each bit, and just passes with `needed_bits`."""

    def __init__(self, needed_bits, *, hidden=576):
        self.needed_bits = needed_bits
        self.probes = []
        self.tuner = BitTuner(BLOCKS, hidden=hidden)
        self.check = CodecCheck(self.probe, self.tuner.encodings)

    async def probe(self, row, encoding, path):
        self.probes.append((encoding, path))
        await asyncio.sleep(1)
        if self.needed_bits is None:
            raise PeerRefused("no peer holds fragment 1")
        error = min(1.0, 0.25 * 2.0 ** (self.needed_bits - encoding.bits))
        return MicrobatchAnswer(loss=0.0, path=path_through(0, 1), squared_error=error**2, squared_norm=1.0)

    @property
    def least(self):
        return LEVELS[self.check.limits.least_level]


def path_through(*starts):
    return [Hop(peer_id="a" * 20, start=start, end=start + 1) for start in starts]


@pytest.mark.parametrize(
    ("needed_bits", "hidden", "expected"),
    [(3, 576, (8, 8, True)), (9, 576, (12, 8, True)), (3, 128, BLOCKS), (3, 60, BLOCKS), (9, 60, (32, 8, False))],
)
def test_a_fast_line_gets_the_first_encoding_that_passes(needed_bits, hidden, expected):
    async def scenario():
        model = Model(needed_bits, hidden=hidden)
        for _ in range(KEPT_CHECKS):
            await model.check.check(ROW)
        assert model.tuner.choose(1, model.check.limits) == expected

    play(scenario())


def test_a_sensitive_model_is_sent_exactly_until_several_rows_are_checked():
    async def scenario():
        model = Model(7)
        for _ in range(KEPT_CHECKS):
            assert await model.check.limits_for(ROW, needs_rounding=True) == EXACT_LIMITS
            await asyncio.sleep(2)
        assert model.least.bits == 7

    play(scenario())


def test_the_limit_rises_at_once_and_falls_only_after_several_rows():
    async def scenario():
        model = Model(5)
        for _ in range(KEPT_CHECKS):
            await model.check.check(ROW)
        model.needed_bits = 7
        await model.check.check(ROW)
        assert model.least.bits == 7
        model.needed_bits = 6
        for _ in range(KEPT_CHECKS):
            await model.check.check(ROW)
            assert model.least.bits == 7
        await model.check.check(ROW)
        assert model.least.bits == 6

    play(scenario())


@pytest.mark.parametrize("needed_bits", [None, 40])
def test_values_are_exact_if_no_probe_returns_or_passes(needed_bits):
    async def scenario():
        assert await Model(needed_bits).check.limits_for(ROW, needs_rounding=True) == EXACT_LIMITS

    play(scenario())


def test_checks_become_rarer_but_go_on_beside_training():
    async def scenario():
        model = Model(4)
        clock = asyncio.get_running_loop().time
        batch = Batch(torch.zeros(1, LONGEST_INTERVAL_TOKENS // 100, dtype=torch.long))
        checked = []
        for number in range(400):
            began, before = clock(), len(model.probes)
            await model.check.limits_for(batch, needs_rounding=True)
            assert (clock() > began) == (number == 0)
            await asyncio.sleep(2)
            checked += [number] * (len(model.probes) - before)
        assert checked == [0, 21, 88, 189, 290, 391]

    play(scenario())


def test_exact_values_that_cost_no_time_put_off_the_first_check():
    async def scenario():
        model, clock = Model(4), asyncio.get_running_loop().time
        model.check.record_path(path_through(0, 1))
        batch = Batch(torch.zeros(1, codec_check.SHORTEST_INTERVAL_TOKENS // 4, dtype=torch.long))
        for number in range(5):
            began = clock()
            assert await model.check.limits_for(batch, needs_rounding=False) == EXACT_LIMITS and clock() == began
            await asyncio.sleep(2)
            assert len(model.probes) == (number == 4)
        assert model.least.bits == 4

    play(scenario())


@pytest.mark.parametrize(("bits", "transfer_s", "expected"), [(8, 0.4, False), (8, 0.6, True), (4, 0.0, True)])
def test_values_need_rounding_if_exact_ones_take_half_of_the_computing_time(bits, transfer_s, expected):
    tuner = BitTuner(BLOCKS._replace(bits=bits), hidden=576)
    tuner.record_transfer(1, LEVELS[-1], transfer_s=transfer_s, computing_s=1.0)
    assert tuner.needs_rounding() == expected


def test_a_boundary_that_no_probe_has_crossed_is_checked_once():
    async def scenario():
        model = Model(4)
        await model.check.limits_for(Batch(torch.zeros(1, 1000, dtype=torch.long)), needs_rounding=True)
        for path in path_through(0, 1), path_through(0, 2), path_through(0, 2):
            model.check.record_path(path)
            await model.check.limits_for(ROW, needs_rounding=True)
            await asyncio.sleep(2)
        assert [path for _, path in model.probes] == [(), path_through(0, 2)]

    play(scenario())


@pytest.mark.parametrize(
    ("segments", "expected", "length"),
    [
        pytest.param(None, None, 128, id="text"),
        pytest.param([(0, 1), (-99, 199)], ((0, 1), (-99, 127)), 128, id="an answer is cut"),
        pytest.param([(5, 30), (170, 170)], ((5, 30),), 30, id="padding"),
        pytest.param([(5, 30), (150, 170)], ((5, 30),), 30, id="the next prompt"),
        pytest.param([(150, 200)], None, 128, id="only a prompt"),
        pytest.param([(0, 1), (-9, 126), (9, 0), (-1, 73)], ((0, 1), (-9, 126)), 127, id="a fork"),
    ],
)
def test_a_probe_has_the_targets_at_the_beginning_of_a_row(segments, expected, length):
    row = probe_row(Batch(torch.zeros(2, 200, dtype=torch.long), segments and (tuple(segments),) * 2))
    assert row.tokens.shape == (1, length) and row.segments == (expected and (expected,))
