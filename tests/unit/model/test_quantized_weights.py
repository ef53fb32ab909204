"""Models that are published in MXFP4 or FP8 have the values that transformers decodes."""

import json

import pytest
import torch
from published_configs import PUBLISHED
from published_trials import load_plain
from safetensors.torch import load_file, save_file
from transformers.integrations.finegrained_fp8 import Fp8Dequantize

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig
from swarm.errors import ConfigError
from swarm.export.run_export import export_adapter, export_run
from swarm.model.adapters.peft_folder import find_adapter
from swarm.model.architecture import architecture
from swarm.model.model_builder import build_model
from swarm.model.stage_builder import build_stage
from swarm.model.weights import quantized_weights
from swarm.model.weights.initial_weights import open_initial_weights
from swarm.train.memory.disk_needs import _checkpoint_bytes
from tests.unit.model.published_support import logits, run_of, shallow_checkpoint, trained

EXPERTS = "model.layers.1.mlp.experts.down_proj"


@pytest.fixture(scope="module")
def gpt_oss(tmp_path_factory):
    return shallow_checkpoint("gpt-oss-20b", tmp_path_factory.mktemp("gpt-oss"))


@pytest.mark.slow
def test_slices_decode_only_their_own_experts(gpt_oss, monkeypatch):
    wanted = load_plain(gpt_oss).get_parameter(EXPERTS).flatten()
    size = len(wanted) // 4
    decode, decoded = quantized_weights._decode_mxfp4, []
    monkeypatch.setattr(quantized_weights, "_decode_mxfp4", lambda *stored: decoded.append(1) or decode(*stored))
    initial = open_initial_weights(run_of(gpt_oss), (1, 2), weights_from=str(gpt_oss))
    for start, end, count in ((3, 70, 1), (70, size + 5, 2), (3 * size, 4 * size, 3)):
        assert torch.equal(initial.read(EXPERTS, start, end), wanted[start:end]) and len(decoded) == count


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("name", ["gpt-oss-20b", "ministral-3-3b"])
def test_whole_models_and_stages_have_the_decoded_weights(name, tmp_path):
    base = shallow_checkpoint(name, tmp_path)
    run, wanted = run_of(base), logits(load_plain(base))
    for model in (build_model(run, weights_from=str(base)), build_stage(run, (0, 2), weights_from=str(base)).model):
        torch.testing.assert_close(logits(model), wanted)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt-oss-20b", "ministral-3-3b"])
def test_exports_of_adapters_have_the_trained_logits(name, tmp_path):
    base = shallow_checkpoint(name, tmp_path)
    found = trained(run_of(base, lora=LoraConfig(rank=2, base="fp32")), base)
    wanted = logits(found.held.model)
    export_run(found, tmp_path / "merged")
    assert "quantization_config" not in (tmp_path / "merged/config.json").read_text()
    assert not [key for key in load_file(tmp_path / "merged/model.safetensors") if "scale" in key]
    torch.testing.assert_close(logits(load_plain(tmp_path / "merged")), wanted, atol=1e-4, rtol=0)
    export_adapter(found, tmp_path / "adapter")
    adapter = find_adapter(str(tmp_path / "adapter"), base=str(base))
    torch.testing.assert_close(logits(adapter.merge_into(adapter.load_base().float())), wanted, atol=0.02, rtol=0)


def test_fp8_with_a_scale_for_each_block_is_decoded():
    values, scales = torch.randn(8, 12).to(torch.float8_e4m3fn), torch.rand(2, 3)
    wanted = Fp8Dequantize(None)._dequantize_one(values, scales, torch.float32)
    assert torch.equal(quantized_weights.decode([values, scales], torch.float32, None), wanted)


@pytest.mark.parametrize(("shape", "block"), [((6, 12), (4, 8)), ((2, 5, 9), (2, 4)), ((3, 64), (1, 32))])
def test_fp8_has_the_blocks_of_its_config_and_the_last_one_may_be_partial(shape, block):
    values = torch.randn(shape).to(torch.float8_e4m3fn)
    scales = torch.rand(*shape[:-2], -(-shape[-2] // block[0]), -(-shape[-1] // block[1]))
    factors = scales[..., torch.arange(shape[-2]) // block[0], :][..., torch.arange(shape[-1]) // block[1]]
    assert torch.equal(quantized_weights.decode([values, scales], torch.float32, block), values.float() * factors)
    with pytest.raises(ValueError, match="do not fit"):
        quantized_weights.decode([values, scales], torch.float32, (128, 128))


@pytest.mark.parametrize(
    ("name", "damage", "why"),
    [
        ("ministral-3-3b", lambda key, tensor: None if key.endswith("scale_inv") else tensor, "no scales"),
        ("gpt-oss-20b", lambda key, tensor: tensor[:1] if key.endswith("_scales") else tensor, "not MXFP4"),
    ],
)
def test_weights_without_their_scales_are_refused(name, damage, why, tmp_path):
    base = shallow_checkpoint(name, tmp_path)
    run = run_of(base)
    tensors = {key: damage(key, tensor.clone()) for key, tensor in load_file(base / "model.safetensors").items()}
    save_file({key: one for key, one in tensors.items() if one is not None}, base / "model.safetensors")
    with pytest.raises(ConfigError, match=why):
        build_model(run, weights_from=str(base))


@pytest.mark.slow
def test_gpt_oss_20b_has_the_size_of_its_published_files():
    values = json.loads(json.dumps(PUBLISHED["gpt-oss-20b"] | {"num_hidden_layers": 3, "layer_types": None}))
    run = RunConfig("real", ModelConfig(config=values), data=DataConfig(stdlib=True))
    all_layers = _checkpoint_bytes(run, range(3)) + 21 * _checkpoint_bytes(run, range(1, 2))
    assert all_layers == pytest.approx(13.8e9, rel=0.01)
    assert architecture(run).dtype == torch.bfloat16, "its config names none, and an export in fp32 would have 84 GB"
