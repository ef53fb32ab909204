"""What the meta device measures of a block, against real tensors; and the plans for real models that follow."""

import dataclasses
from unittest import mock

import pytest
import torch
from transformers import AttentionInterface

from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.host.hardware.device import GPU_RESERVE
from swarm.model.compute.segment_attention import model_inputs
from swarm.model.skeleton import build_skeleton
from swarm.train.checks import cpu_precision
from swarm.train.held_model import build_held_model
from swarm.train.memory.block_memory import BlockMeter, BlockSetting
from swarm.train.memory.memory_planner import planner_of
from swarm.train.memory.mode_selector import MemoryModeSelector
from tests.seeds import slow

LENGTH = 64
SETTING = BlockSetting(LENGTH, False, uses_bf16=False, autocast=False, device_type="cpu", has_flash_attention=False)
SMALL = {"hidden_size": 64, "num_attention_heads": 4, "vocab_size": 300, "bos_token_id": 1, "eos_token_id": 2}
GROUPED = {"intermediate_size": 160, "num_key_value_heads": 2}
FAMILIES = {"llama": GROUPED, "qwen3": {**GROUPED, "head_dim": 16}, "gptj": {"rotary_dim": 8}, "gpt2": {}, "phi": {}}
MAMBA = {"mamba_n_heads": 8, "mamba_d_state": 16, "mamba_chunk_size": 48, "num_local_experts": 0}
LINEAR = {
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
}
FAMILIES |= {
    "granitemoehybrid": {**GROUPED, **MAMBA, "shared_intermediate_size": 160, "num_experts_per_tok": 0},
    "qwen3_5_text": {**GROUPED, **LINEAR, "head_dim": 16},
    "mixtral": {**GROUPED, "num_local_experts": 4},
}
RECURRENT = {"granitemoehybrid": "mamba", "qwen3_5_text": "linear_attention"}


def run_of(config, *, lora=False, length=LENGTH, fragments=1):
    model = ModelConfig(config=config, lora=LoraConfig(expert_rank=1) if lora else None)
    train = TrainConfig(sequence_length=length, batch_sequences=8)
    return RunConfig("test", model, DataConfig(stdlib=True), fragments=fragments, train=train)


@pytest.fixture(autouse=True)
def attention_of_a_cpu_peer():
    with mock.patch.dict(AttentionInterface._global_mapping):
        cpu_precision.FP32.apply()
        yield


def saved_bytes(run, segments=None):
    model, kept = build_held_model(run).model, {}
    own = {tensor.untyped_storage().data_ptr() for tensor in (*model.parameters(), *model.buffers())}

    def keep(tensor):
        kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        model(input_ids=torch.ones(1, LENGTH, dtype=torch.long), **model_inputs(model, segments))
    return sum(storage.nbytes() for place, storage in kept.items() if place not in own)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "family, lora",
    [
        ("llama", True),
        ("gpt2", False),
        ("mixtral", True),
        ("mixtral", False),
        slow("llama", False),
        slow("qwen3", True),
        slow("gptj", False),
        slow("phi", False),
    ],
)
def test_a_block_keeps_what_was_measured(family, lora):
    one, two = (
        run_of({"model_type": family, "num_hidden_layers": blocks, **SMALL, **FAMILIES[family]}, lora=lora)
        for blocks in (1, 2)
    )
    skeleton = build_skeleton(two)
    measured, real = BlockMeter(skeleton).measure(SETTING), saved_bytes(two) - saved_bytes(one)
    assert 0.98 * real <= measured.kept <= 1.15 * real and measured.kept < measured.peak
    assert all(parameter.grad is None for parameter in skeleton.parameters())


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "gpt2", "resid_pdrop": 0.0, "embd_pdrop": 0.0},
        {"model_type": "llama", "attention_dropout": 0.1, **GROUPED},
    ],
)
def test_dropout_in_attention_keeps_one_byte_for_each_pair_of_tokens(config):
    without = {"attn_pdrop": 0.0, "attention_dropout": 0.0}
    runs = [run_of({**SMALL, "num_hidden_layers": 1, **config, **more}) for more in ({}, without)]
    limit = 2 * SMALL["num_attention_heads"] * LENGTH**2
    assert saved_bytes(runs[0]) - saved_bytes(runs[1]) < limit
    measured = [BlockMeter(build_skeleton(run)).measure(SETTING).kept for run in runs]
    assert measured[0] - measured[1] < limit


def hybrid(family, layer_types):
    config = {"model_type": family, "num_hidden_layers": len(layer_types), "layer_types": layer_types}
    return run_of({**config, **SMALL, **FAMILIES[family]})


@pytest.mark.nightly
@pytest.mark.parametrize("family", RECURRENT)
def test_a_recurrent_block_keeps_no_more_than_was_measured_however_short_its_texts_are(family):
    one, two = (hybrid(family, ["full_attention", *[RECURRENT[family]] * blocks]) for blocks in (1, 2))
    measured = planner_of(two, on_gpu=False, main_bytes=0, gpu_bytes=0).workload_of([0], 0)[1].block
    real = saved_bytes(two) - saved_bytes(one)
    assert 0.98 * real <= measured.kept <= 1.15 * real
    short_texts = [[(0, 4)] * (LENGTH // 4)]
    assert saved_bytes(two, short_texts) - saved_bytes(one, short_texts) <= 1.05 * measured.kept


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("family", RECURRENT)
def test_recomputed_texts_have_the_gradients_of_each_text_alone(family):
    model = build_held_model(hybrid(family, [RECURRENT[family], "full_attention"])).model
    lengths = [3, 20, 4, 5, 19, 4, 9]
    ids = torch.arange(sum(lengths))[None]
    packed = model(input_ids=ids, **model_inputs(model, [[(0, length) for length in lengths]])).logits
    alone = torch.cat([model(input_ids=text).logits for text in ids.split(lengths, dim=1)], dim=1)
    gradients = (torch.autograd.grad(one.logsumexp(-1).mean(), list(model.parameters())) for one in (packed, alone))
    torch.testing.assert_close(packed, alone)
    torch.testing.assert_close(*gradients)


def test_a_block_that_cannot_run_without_values_is_not_measured():
    skeleton = build_skeleton(run_of({"model_type": "llama", "num_hidden_layers": 1, **SMALL, **GROUPED}))
    skeleton.model.layers[0].mlp.register_forward_hook(lambda module, args, output: output.sum().item())
    assert BlockMeter(skeleton).measure(SETTING) is None


def llama(layers, hidden, inner, heads, groups, vocabulary):
    return {
        "model_type": "llama",
        "num_hidden_layers": layers,
        "hidden_size": hidden,
        "intermediate_size": inner,
        "num_attention_heads": heads,
        "num_key_value_heads": groups,
        "vocab_size": vocabulary,
    }


@pytest.mark.slow
def test_no_attention_scores_are_planned_on_a_card_without_flash_attention():
    meter = BlockMeter(build_skeleton(run_of(llama(1, 3072, 8192, 24, 8, 1024), lora=True)))
    flash, t4, unfused = (
        meter.measure(BlockSetting(4096, False, False, True, device, has_flash)).kept
        for device, has_flash in [("cuda", True), ("cuda", False), ("mps", False)]
    )
    assert flash < t4 < 1.1 * flash and unfused > 2 * t4


def plan_on_gpu(config, *, gpu_bytes, main_bytes, length=1024):
    run = run_of(config, lora=True, length=length, fragments=config["num_hidden_layers"])
    planner = planner_of(run, on_gpu=True, main_bytes=main_bytes, gpu_bytes=int(gpu_bytes * (1 - GPU_RESERVE)))
    planner = dataclasses.replace(planner, work=dataclasses.replace(planner.work, masked=True))
    modes = MemoryModeSelector(
        planner, PeerConfig(), device=torch.device("cuda"), problem=lambda *_, **__: "", fast_bf16=True
    )
    return modes.best((0, run.fragments), "")


@pytest.mark.parametrize(("changes", "keys"), [({}, 2048), ({"model_type": "mistral", "sliding_window": 512}, 8192)])
def test_long_packed_rows_have_square_masks_only_beyond_a_window(changes, keys):
    plan = plan_on_gpu(llama(1, 64, 64, 2, 2, 1024) | changes, gpu_bytes=1e12, main_bytes=10**12, length=8192)
    planner = plan.planner.with_mode(forward_sequences=1)
    (masks,) = [row.num_bytes for row in planner.memory_of([0], 0).rows if row.what == "attention masks"]
    assert masks == (2 + 3) * 8192 * keys


def test_a_small_model_on_a_large_card_gets_the_fastest_mode():
    plan = plan_on_gpu(llama(30, 576, 1536, 9, 3, 49152), gpu_bytes=24e9, main_bytes=16 * 10**9)
    assert plan.planner.memory_mode.description == "fp32 adapters on bfloat16, 32-bit moments"
    assert plan.planner.memory_mode.chunk_targets
    assert plan.planner.validates and plan.max_in_flight and plan.needed.gpu_bytes < plan.memory_plan.gpu_bytes


@pytest.mark.nightly
def test_llama_3_8b_with_adapters_fits_8_gb_of_gpu_and_8_gb_of_main_memory():
    plan = plan_on_gpu(llama(32, 4096, 14336, 32, 8, 128256), gpu_bytes=8e9, main_bytes=7 * 10**9)
    assert plan.memory_plan.fits and plan.planner.validates, plan.memory_plan.table()
    assert not plan.planner.memory_mode.streamed_layers


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("gpu_bytes, length", [(4e9, 1024), (3.3e9, 1024), (8e9, 4096)])
def test_llama_3_8b_streams_as_few_layers_as_a_small_card_needs(gpu_bytes, length):
    config = llama(32, 4096, 14336, 32, 8, 128256)
    plan = plan_on_gpu(config, gpu_bytes=gpu_bytes, main_bytes=12 * 10**9, length=length)
    assert plan.memory_plan.fits and plan.planner.validates, plan.memory_plan.table()
    blocks = plan.planner.memory_mode.streamed_layers
    assert f"{blocks} layers streamed from main memory" in plan.description
    assert not plan.planner.with_mode(streamed_layers=blocks - 1).memory_of(range(32), 0).fits
    without_room = plan_on_gpu(config, gpu_bytes=gpu_bytes, main_bytes=3 * 10**9, length=length)
    assert not without_room.memory_plan.fits and not without_room.planner.memory_mode.streamed_layers


@pytest.mark.nightly
def test_qwen_32b_streams_within_12_gb_of_gpu_and_28_gb_of_main_memory():
    config = llama(64, 5120, 27648, 40, 8, 152064) | {"model_type": "qwen2"}
    plan = plan_on_gpu(config, gpu_bytes=12e9, main_bytes=28 * 10**9)
    assert plan.memory_plan.fits and plan.planner.validates, plan.memory_plan.table()
    (streamed,) = [row.num_bytes for row in plan.memory_plan.rows if row.what == "frozen base, streamed"]
    layer_bytes = 5120 * (3 * 27648 + 2 * 5120 + 2 * 1024) * (1 / 2 + 2 / 64)  # 4 bits, and a scale for 64 values
    assert streamed == plan.planner.memory_mode.streamed_layers * layer_bytes + 64 * 2**20
