"""The trial of a config: what it finds, what it refuses, and that it does not build the model."""

import dataclasses
from typing import Any

import pytest
import torch
from transformers.models.llama import modeling_llama

from swarm.config import LoraConfig, ModelConfig, PhaseConfig, RunConfig
from swarm.errors import ConfigError
from swarm.model import chunked_loss, stage, structure
from swarm.model.architecture import from_values
from swarm.model.compute import gelu
from swarm.model.skeleton import skeleton_from_config
from swarm.model.structure import LmHead, Structure, structure_of
from swarm.model.support import trial
from swarm.model.support.trial import check_structure, find_structure, try_structure, unused_targets
from swarm.model.support.trial_model import build_trial_model
from tests.unit.model.parts_support import family, run_with

LLAMA = family("llama")
GRANITE = LLAMA | {"model_type": "granite", "embedding_multiplier": 12.0, "logits_scaling": 8.0}
PLAIN = Structure(
    is_causal=True,
    keeps_loaded_weights=True,
    obeys_masks=True,
    passes_masks_on=True,
    counts_from_zero=True,
    separates_texts=True,
    lm_head=LmHead(),
    takes_trees=True,
    has_stages=True,
    takes_compact_tables=True,
)


@pytest.fixture(autouse=True)
def planted_faults_are_not_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "_known", {})


def run_of(config: dict[str, Any], lora: LoraConfig | None = None) -> RunConfig:
    return dataclasses.replace(run_with(config, phases=[PhaseConfig()]), model=ModelConfig(config=config, lora=lora))


def tried(config: dict[str, Any]) -> Structure:
    return try_structure(from_values(config))


def negated_gradient(values: torch.Tensor) -> torch.Tensor:
    return 2 * values.detach() - values


def gradient_with_nan(values: torch.Tensor) -> torch.Tensor:
    return values + 0 * (values - values.detach()).sqrt()


FAULTS = {
    "multiplier": lambda values: 12 * values,
    "negated gradient": negated_gradient,
    "NaN": lambda values: values * torch.nan,
    "infinity": lambda values: values * torch.inf,
    "NaN in the gradient": gradient_with_nan,
}


@pytest.mark.nightly
def test_a_large_model_is_tried_in_a_few_megabytes() -> None:
    config = family(
        "mixtral",
        num_hidden_layers=12,
        hidden_size=1024,
        num_attention_heads=4,
        intermediate_size=4096,
        num_local_experts=16,
        vocab_size=100_000,
    )  # 2.6 billion parameters
    model = build_trial_model(from_values(config)).model
    storages = [tensor.untyped_storage() for tensor in model.state_dict().values()]
    assert len(model.model.layers) == 12
    assert sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values()) < 10_000_000
    state = torch.get_rng_state()
    assert check_structure(run_of(config)) == PLAIN
    assert not unused_targets(run_of(config, LoraConfig(expert_rank=4)))
    assert torch.equal(torch.get_rng_state(), state)


def test_a_config_and_its_models_share_one_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    with torch.inference_mode(), torch.autocast("cpu", torch.bfloat16):
        assert find_structure(from_values(LLAMA | {"tie_word_embeddings": True})) == PLAIN
    monkeypatch.setattr(trial, "try_structure", None)
    assert structure_of(skeleton_from_config(from_values(LLAMA)).model) == PLAIN


@pytest.mark.parametrize(
    ("changes", "lm_head"),
    [
        (GRANITE, LmHead(1 / 8)),
        ({"model_type": "cohere", "logit_scale": 0.0625}, LmHead(0.0625)),
        ({"model_type": "gemma2", "head_dim": 8, "final_logit_softcapping": 30.0}, LmHead(1.0, 30.0)),
    ],
)
def test_scale_and_cap_of_the_head_are_found(changes: dict[str, Any], lm_head: LmHead) -> None:
    assert tried(LLAMA | changes).lm_head == lm_head


def test_a_head_that_masks_a_high_token_is_not_chunked(monkeypatch: pytest.MonkeyPatch) -> None:
    forward = modeling_llama.LlamaForCausalLM.forward

    def with_masked_token(self: Any, **inputs: Any) -> Any:
        outputs = forward(self, **inputs)
        outputs.logits[..., 99_000:] = -100.0
        return outputs

    monkeypatch.setattr(modeling_llama.LlamaForCausalLM, "forward", with_masked_token)
    found = tried(LLAMA | {"vocab_size": 100_000})
    assert found.lm_head is None and found.has_stages


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("layers", [4, pytest.param(40, marks=pytest.mark.slow)])
def test_granite_can_be_cut(layers: int) -> None:
    found = tried(GRANITE | {"num_hidden_layers": layers})
    assert found.has_stages and found.scales_inputs


@pytest.mark.slow
def test_a_multiplier_that_each_span_applies_is_found_although_it_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stage, "_given_directly", lambda *_: torch.enable_grad())
    found = tried(GRANITE | {"num_hidden_layers": 40})
    assert not found.has_stages and not found.failure


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_between_stages_keeps_the_model_whole(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    forward = stage.Stage.forward

    def faulty(self: Any, values: torch.Tensor, **options: Any) -> torch.Tensor:
        return forward(self, FAULTS[fault](values) if options["start"] == 3 else values, **options)

    monkeypatch.setattr(stage.Stage, "forward", faulty)
    assert tried(LLAMA) == dataclasses.replace(PLAIN, has_stages=False)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_the_chunked_loss_selects_the_models_own(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunked_loss, "_scaled_with_cap", lambda model, hidden: (FAULTS[fault](hidden), None))
    assert tried(LLAMA) == dataclasses.replace(PLAIN, lm_head=None, takes_trees=False)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_a_replaced_layer_is_refused(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    forward = gelu.FastGelu.forward
    monkeypatch.setattr(gelu.FastGelu, "forward", lambda self, values: forward(self, FAULTS[fault](values)))
    with pytest.raises(ConfigError, match="this gptj model cannot be trained") as caught:
        check_structure(run_of(family("gptj")))
    assert "differed from those of transformers" in caught.value.why


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"num_attention_heads": 4, "num_key_value_heads": 3}, "RuntimeError"),
        ({"rms_norm_eps": -1e9}, "FloatingPointError"),
        (
            {"model_type": "gemma4_text", "head_dim": 8, "global_head_dim": 8, "vocab_size_per_layer_input": 259},
            "IndexError",
        ),
    ],
)
def test_a_model_that_fails_is_refused_with_its_error(changes: dict[str, Any], error: str) -> None:
    with pytest.raises(ConfigError, match="model cannot be trained") as caught:
        check_structure(run_of(LLAMA | changes))
    assert f"a trial step failed with {error}" in caught.value.why


def test_layers_that_ignore_the_mask_are_unpacked_even_if_their_type_is_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(structure, "ATTENTION", {"conv", "full_attention"})
    found = tried(LLAMA | {"model_type": "lfm2", "layer_types": ["conv", "full_attention"] * 2})
    assert found.separates_texts and not found.obeys_masks


def test_texts_that_see_each_other_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.model.support.preparation.unpack_when_needed", lambda model: None)
    with pytest.raises(ConfigError, match="does not support packed sequences"):
        check_structure(run_of(LLAMA | {"model_type": "lfm2", "layer_types": ["conv", "full_attention"] * 2}))


def test_blocks_that_share_keys_and_values_have_no_stages() -> None:
    shared = {"model_type": "gemma4_text", "head_dim": 8, "global_head_dim": 8, "hidden_size_per_layer_input": 0}
    config = LLAMA | shared | {"layer_types": ["sliding_attention", "full_attention"] * 2}
    assert tried(config).has_stages
    assert not tried(config | {"num_kv_shared_layers": 2}).has_stages


def test_layers_whose_weight_is_read_are_named() -> None:
    mamba = {"model_type": "mamba", "num_hidden_layers": 2, "hidden_size": 16, "vocab_size": 260, "state_size": 4}
    assert unused_targets(run_of(mamba, LoraConfig())) == {"dt_proj"}
