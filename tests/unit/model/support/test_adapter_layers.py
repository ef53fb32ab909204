"""Adapters on every kind of layer: GPT-2's Conv1D, fused experts, layers whose weight is read, and rows of tokens."""

import dataclasses
from typing import Any

import pytest
import torch

from swarm.config import LoraConfig, ModelConfig, RunConfig
from swarm.model.fragments import cut
from swarm.model.lora import adapters_off, base_digest, frozen_tensors, is_adapted, merge_adapters, merged_tensor
from swarm.model.model_builder import build_model
from swarm.model.skeleton import build_skeleton
from swarm.model.stage_builder import build_stage, build_stage_on_base
from tests.unit.model.parts_support import family, run_with

IDS = torch.arange(24).reshape(2, 12)
MAMBA = {"model_type": "mamba", "num_hidden_layers": 2, "hidden_size": 16, "vocab_size": 260, "state_size": 4}
CONFIGS = {"gpt2": family("gpt2", n_layer=2), "mixtral": family("mixtral", num_hidden_layers=2), "mamba": MAMBA}


def lora_run(name: str, **lora: Any) -> RunConfig:
    adapters = LoraConfig(**{"rank": 4, "base": "fp32", "expert_rank": 2, "tokens": [5, 17], **lora})
    return dataclasses.replace(run_with(CONFIGS[name]), model=ModelConfig(config=CONFIGS[name], lora=adapters))


def trained_shapes(run: RunConfig) -> dict[str, tuple[int, ...]]:
    return {tensor.name: tensor.shape for fragment in cut(build_skeleton(run), 2) for tensor in fragment.tensors}


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("name", CONFIGS)
def test_adapters_start_as_the_base_learn_switch_off_and_merge(name: str) -> None:
    model, plain = build_stage(lora_run(name), (0, 2)).model.eval(), build_model(run_with(CONFIGS[name])).eval()
    base = plain(input_ids=IDS).logits
    torch.testing.assert_close(model(input_ids=IDS).logits, base)
    model(input_ids=IDS, labels=IDS).loss.backward()
    trained = {key: tensor for key, tensor in model.named_parameters() if tensor.requires_grad}
    assert all(tensor.grad.any() for key, tensor in trained.items() if not key.endswith("lora_a"))
    with torch.no_grad():
        for tensor in trained.values():
            tensor.add_(0.1 * torch.randn_like(tensor))
        with adapters_off(model):
            torch.testing.assert_close(model(input_ids=IDS).logits, base)
        wanted, merged = model(input_ids=IDS).logits, merge_adapters(model)
        assert (wanted - base).abs().max() > 0.01 and not is_adapted(merged)
        torch.testing.assert_close(merged(input_ids=IDS).logits, wanted, rtol=1e-4, atol=1e-4)
    assert [type(module) for module in merged.modules()] == [type(module) for module in plain.modules()]
    assert merged.state_dict().keys() == plain.state_dict().keys()
    assert all(torch.equal(merged_tensor(model, key), tensor) for key, tensor in merged.state_dict().items())


def test_a_config_without_the_later_keys_trains_and_freezes_what_it_always_did() -> None:
    run = lora_run("mixtral", expert_rank=None, tokens=None, base="nf4")
    assert all("self_attn" in name for name in trained_shapes(run))
    frozen = dict(frozen_tensors(build_skeleton(run)))
    assert frozen["model.layers.0.mlp.experts.down_proj"].shape == (3, 16, 32)


def test_each_expert_has_an_adapter_unless_the_targets_leave_it_out() -> None:
    shapes = trained_shapes(lora_run("mixtral"))
    assert shapes["model.layers.1.mlp.experts.gate_up_proj.lora_a"] == (3 * 2, 16)
    assert shapes["model.layers.1.mlp.experts.gate_up_proj.lora_b"] == (64, 2 * 3)
    assert shapes["model.embed_tokens.token_rows"] == shapes["lm_head.token_rows"] == (2, 16)
    chosen = trained_shapes(lora_run("mixtral", targets=["q_proj", "down_proj"], tokens=None))
    assert {name.split(".")[-2] for name in chosen} == {"q_proj", "down_proj"}


def test_a_peer_builds_the_same_from_the_frozen_tensors_alone() -> None:
    run = lora_run("mixtral", base="nf4")
    model = build_stage(run, (0, 2)).model
    frozen = dict(frozen_tensors(model))
    assert frozen["model.layers.0.mlp.experts.down_proj.base"].shape == (3, 16 * 32 // 2)
    other = build_stage_on_base(run, (0, 2), frozen).model
    assert torch.equal(other(input_ids=IDS).logits, model(input_ids=IDS).logits)
    assert base_digest(frozen_tensors(other)) == base_digest(frozen.items())
