"""Weights that are written a block at a time give the files of `save_pretrained`."""

import json

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from swarm.errors import ConfigError
from swarm.export.plain_weights import PlainWeights
from tests.seeds import some
from tests.unit.model.parts_support import trained


@pytest.mark.parametrize("name", some(["mixtral", "gpt_neox", "gpt2", "opt", "llama", "qwen3"], always=3))
def test_the_files_are_those_of_transformers(name, tmp_path):
    model = trained(name)
    PlainWeights.of(model).write(tmp_path, dtype=torch.bfloat16, max_shard_bytes=10**9)
    model.bfloat16().save_pretrained(tmp_path / "theirs")
    for file in ("model.safetensors", "config.json", "generation_config.json"):
        assert (tmp_path / file).read_bytes() == (tmp_path / "theirs" / file).read_bytes(), file


def test_shards_load_and_stay_below_their_limit(tmp_path):
    model = trained("mixtral")
    PlainWeights.of(model).write(tmp_path, dtype=torch.float32, max_shard_bytes=10_000)
    index = json.loads((tmp_path / "model.safetensors.index.json").read_text())
    for file in set(index["weight_map"].values()):
        tensors = load_file(tmp_path / file)
        assert len(tensors) == 1 or sum(tensor.nbytes for tensor in tensors.values()) <= 10_000
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path).state_dict()
    torch.testing.assert_close(loaded, model.state_dict(), rtol=0, atol=0)


def test_buffers_and_sensitive_parameters_keep_their_precision(tmp_path):
    model = trained("llama")
    model.model.layers[1].mlp.register_buffer("router_bias", torch.tensor([1.0001]))
    model._keep_in_fp32_modules_strict = {"model.norm"}
    PlainWeights.of(model).write(tmp_path, dtype=torch.bfloat16, max_shard_bytes=10**9)
    stored = load_file(tmp_path / "model.safetensors")
    precise = {name for name, tensor in stored.items() if tensor.dtype == torch.float32}
    assert precise == {"model.norm.weight", "model.layers.1.mlp.router_bias"}


def test_a_value_that_fp16_cannot_hold_is_refused(tmp_path):
    model = trained("llama")
    model.model.norm.weight.data[3] = -70_000
    with pytest.raises(ConfigError, match="cannot be exported in fp16") as caught:
        PlainWeights.of(model).write(tmp_path, dtype=torch.float16, max_shard_bytes=10**9)
    assert "model.norm.weight" in caught.value.why and "--dtype bf16" in caught.value.do
