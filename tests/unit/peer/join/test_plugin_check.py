"""A run's plug-ins are tried before a peer trains, and simulated peers agree on a model with them."""

import asyncio
import math
from dataclasses import replace

import pytest
import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import initial_state
from swarm.codec.quantise import ValuesNotFinite
from swarm.codec.round_codec import QUANTIZED, codec_of
from swarm.codec.seekable import PartShape
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig, canonical_json, run_from_json
from swarm.errors import BadMessage, PluginError
from swarm.peer.join.plugin_check import LAYOUT, check_plugins, with_plugin_digests
from swarm.train.memory.memory_modes import MemoryMode, with_each_retention
from tests.plugins import installed, installed_plugins
from tests.unit.averaging.live_swarm import play_live, warnings_of

PLAIN = RunConfig("notes", ModelConfig(source="some/model"), DataConfig(files=["notes"]))
SHAPE = PartShape(20, 1, 4)


@pytest.fixture(autouse=True)
def example():
    with installed_plugins():
        import swarm_sparseloco

        yield swarm_sparseloco


def sparse(**changes):
    return replace(PLAIN, averaging=AveragingConfig(**{"mode": "sparseloco", "codec": "topk", **changes}))


def test_a_run_without_plug_ins_keeps_its_id():
    assert with_plugin_digests(PLAIN).run_id == PLAIN.run_id


@pytest.mark.parametrize("changes", [{}, {"mode": "bold"}, {"adaptive": True, "method_options": {"rate": 0.7}}])
def test_a_peer_with_the_same_plug_ins_is_admitted(changes):
    check_plugins(run_from_json(canonical_json(with_plugin_digests(sparse(**changes)))))


def after_rounds_of_four(**averaging):
    """The state after 12 rounds in which four peers have drifted alike."""
    run = with_plugin_digests(replace(PLAIN, averaging=AveragingConfig(adaptive=True, **averaging)))
    state = initial_state(0, torch.zeros(LAYOUT.numel), outer_step.num_buffers(run))
    for _ in range(12):
        state = outer_step.advance(run, state, dict.fromkeys("abcd", 1000), torch.ones(LAYOUT.numel), LAYOUT)
    return state


def test_the_outer_step_of_the_manual_has_the_speed_up_and_the_step_length_of_the_default():
    default, smoothed = after_rounds_of_four(), after_rounds_of_four(mode="smoothed")
    assert smoothed.tokens == default.tokens > 2.5 * 12_000
    # Its momentum still holds 0.3 / 0.7 of a round.
    torch.testing.assert_close(smoothed.weights, default.weights, rtol=0.5 / 12, atol=0)
    assert after_rounds_of_four(mode="smoothed", method_options={"beta": 0}).weights.equal(default.weights)
    assert after_rounds_of_four(mode="sparseloco").tokens == 12_000, "it derives from Method"


def test_the_codec_of_the_manual_keeps_signs_and_rejects_other_bytes():
    codec = codec_of(with_plugin_digests(sparse(codec="signs")), 4)
    signs = torch.randn(5120, generator=torch.Generator().manual_seed(0)).sign()
    data = codec.pack(signs * torch.tensor([1.0, 3.0]).repeat(2560), SHAPE)
    assert len(data) == codec.max_bytes(SHAPE) and codec.unpack(data, SHAPE).equal(2 * signs)
    for bad in b"", data[:-1], data[:80], b"\xff" * len(data):
        with pytest.raises(BadMessage):
            codec.check(bad, SHAPE)


def test_a_method_that_differs_in_the_last_bit_is_refused(example, monkeypatch):
    run = with_plugin_digests(sparse(method_options={"rate": 0.7}))

    def rounded_once(self, state, result, layout):
        return (state.weights[:].double() - result.average.double() * 0.7).float(), ()

    monkeypatch.setattr(example.SparseLoCo, "outer_step", rounded_once)
    with pytest.raises(PluginError, match="the method sparseloco gives other bits"):
        check_plugins(run)


@pytest.mark.parametrize("member", ["decode", "encode_average"])
def test_another_version_of_a_codec_is_refused(example, monkeypatch, member):
    run, decode = with_plugin_digests(sparse()), example.TopK.decode
    changed = {"decode": lambda *arguments: decode(*arguments) * 1.0000002, "encode_average": example.TopK.encode}
    monkeypatch.setattr(example.TopK, member, changed[member])
    with pytest.raises(PluginError, match="the codec topk gives other bits"):
        check_plugins(run)


@pytest.mark.parametrize(
    ("run", "said"),
    [
        (sparse(codec_options={"kay": 1}), "kay"),
        (sparse(codec_options={"k": 0}), "k and average_k must be"),
        (sparse(method_options={"speed": 1}), "speed"),
        (replace(PLAIN, train=TrainConfig(optimizer="sgd", optimizer_options={"nesterov": True})), "momentum"),
        (replace(PLAIN, train=TrainConfig(optimizer="lbfgs")), "the optimizer lbfgs does not work"),
        (replace(PLAIN, train=TrainConfig(optimizer="sparse")), "dense gradients"),
    ],
)
def test_a_plug_in_that_cannot_work_is_refused_at_the_start(run, said):
    entries = {"lbfgs": "torch.optim:LBFGS", "sparse": "torch.optim:SparseAdam"}
    with installed("others", {"swarm.optimizers": entries}), pytest.raises(PluginError, match=said):
        with_plugin_digests(run)


def test_a_codec_whose_messages_could_be_larger_than_fp32_is_refused(example, monkeypatch):
    monkeypatch.setattr(example.TopK, "max_bytes", lambda self, shape: 4 * 256 * shape.num_blocks + 1)
    with pytest.raises(PluginError, match="exceed four bytes"):
        with_plugin_digests(sparse())


@pytest.mark.parametrize(("run", "has_files"), [(PLAIN, True), (sparse(), False)])
def test_a_codec_without_ranges_never_gets_a_state_in_files(run, has_files):
    modes = with_each_retention(MemoryMode(), run, round_bytes=2**30)
    assert any(mode.retention.in_files for mode in modes) == has_files


def test_top_k_keeps_the_largest_values_and_leaves_the_rest_as_feedback():
    codec = codec_of(sparse(codec_options={"k": 2, "average_k": 4}), 4)
    values = torch.full((5120,), 0.001)
    values[[3, 77, 900, 4095, 4096, 5119]] = torch.tensor([-5.0, 1.0, 1.0, 4.0, 2.0, -3.0])
    sent = codec.unpack(codec.pack(values, SHAPE), SHAPE)
    assert {int(at): float(sent[at]) for at in sent.nonzero()} == {3: -5, 4095: 4, 4096: 2, 5119: -3}
    left = values.clone()
    result = codec.kept(codec.pack_average(left, SHAPE), SHAPE).open().decode(0, 5120)
    assert result[77] == 1
    torch.testing.assert_close(result + left, values)
    assert codec_of(sparse(), 32) is QUANTIZED


def test_bad_values_and_bad_bytes_are_rejected_for_the_plug_in(example, monkeypatch):
    codec = codec_of(sparse(), 4)
    with pytest.raises(ValuesNotFinite):
        codec.pack(torch.full((5120,), math.nan), SHAPE)
    good = codec.pack(torch.arange(5120.0), SHAPE)
    too_long = example._encode(torch.arange(5120.0), 1000)
    for data in b"", good[:-1], good[:16] + bytes(512), b"\xff" * 16 + good[16:], too_long:
        with pytest.raises(BadMessage):
            codec.check(data, SHAPE)
    monkeypatch.setattr(example.TopK, "decode", lambda *_: torch.zeros(256))
    with pytest.raises(BadMessage, match="wrong size"):
        codec.check(good, SHAPE)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"adaptive": True, "error_feedback": 0.9}])
def test_peers_agree_with_the_example_after_one_was_killed(example, monkeypatch, changes):
    monkeypatch.setattr("swarm.averaging.round.part_checks.CHECKED", 1.0)
    averages, encode_average = [], example.TopK.encode_average
    monkeypatch.setattr(example.TopK, "encode_average", lambda *given: averages.append(1) or encode_average(*given))

    async def scenario(swarm):
        peers = await swarm.begin(3, seconds=70)
        peers[2].kill()
        await asyncio.sleep(70)
        swarm.restart(peers[2])
        await asyncio.sleep(70)
        state = await swarm.settle()
        assert len(averages) >= state.version >= 4 and len(state.credit) == 3
        assert not [text for peer in swarm.peers for text in warnings_of(peer)]
        assert not any(peer.averager.context.reputation.caught() for peer in swarm.peers)

    play_live(scenario, mode="sparseloco", codec="topk", **changes)
