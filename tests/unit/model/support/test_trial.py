"""The trial step: what it finds, what it refuses, and that it does not build the model."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
import torch
from transformers.models.llama import modeling_llama

from swarm.config import LoraConfig, ModelConfig, PhaseConfig, RunConfig
from swarm.errors import ConfigError
from swarm.model import segment_support
from swarm.model.support import trial
from swarm.model.support.trial import TrialResult, trial_step
from tests.unit.model.parts_support import family, run_with


def run_of(config: dict[str, Any], lora: LoraConfig | None = None) -> RunConfig:
    return dataclasses.replace(run_with(config, phases=[PhaseConfig()]), model=ModelConfig(config=config, lora=lora))


def test_a_large_model_is_tried_in_the_memory_of_one_matrix(monkeypatch: pytest.MonkeyPatch) -> None:
    config = family(
        "mixtral",
        num_hidden_layers=40,
        hidden_size=512,
        num_attention_heads=4,
        intermediate_size=1024,
        num_local_experts=32,
        vocab_size=100_000,
    )  # 2.2 billion parameters
    train, sizes = trial._train, []

    def measured(model: Any, ids: torch.Tensor) -> Any:
        storages = [tensor.untyped_storage() for tensor in model.state_dict().values()]
        sizes.append(sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values()))
        return train(model, ids)

    monkeypatch.setattr(trial, "_train", measured)
    state = torch.get_rng_state()
    assert trial_step(run_of(config, LoraConfig(expert_rank=4))) == TrialResult(True, frozenset())
    assert len(sizes) == 1 and sizes[0] < 10_000_000
    assert torch.equal(torch.get_rng_state(), state)


def test_a_model_that_fails_is_refused_with_its_error() -> None:
    with pytest.raises(ConfigError, match="this llama model cannot be trained") as caught:
        trial_step(run_of(family("llama", num_attention_heads=4, num_key_value_heads=3)))
    assert "a trial step failed with RuntimeError" in caught.value.why


def test_texts_that_see_each_other_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment_support, "ATTENTION", {"conv", "full_attention"})
    config = {**family("llama"), "model_type": "lfm2", "layer_types": ["conv", "full_attention"] * 2}
    with pytest.raises(ConfigError, match="does not support packed sequences"):
        trial_step(run_of({**config, "initializer_range": 0.2}))


def test_blocks_that_need_more_than_hidden_states_have_no_stages(monkeypatch: pytest.MonkeyPatch) -> None:
    forward = modeling_llama.LlamaModel.forward

    def with_scaled_input(self: Any, input_ids: Any = None, inputs_embeds: Any = None, **kwargs: Any) -> Any:
        values = self.embed_tokens(input_ids) if inputs_embeds is None else inputs_embeds
        return forward(self, inputs_embeds=3 * values, **kwargs)

    monkeypatch.setattr(modeling_llama.LlamaModel, "forward", with_scaled_input)
    assert not trial_step(run_of(family("llama"))).has_stages


def test_layers_whose_weight_is_read_are_named() -> None:
    mamba = {"model_type": "mamba", "num_hidden_layers": 2, "hidden_size": 16, "vocab_size": 260, "state_size": 4}
    assert trial_step(run_of(mamba, LoraConfig())).unused_targets == {"dt_proj"}
