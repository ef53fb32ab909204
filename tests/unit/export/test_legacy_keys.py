"""An export has the keys that transformers 4 and Ollama read, with the values that those expect."""

import json

import pytest
from transformers import AutoConfig

from swarm.export import hf_folder
from swarm.export.export_settings import with_legacy_keys
from tests.unit.data.chat_support import CHATML, letter_tokenizer
from tests.unit.export.chat_models import LLAMA3_ROPE, chat_model


def test_a_folder_has_the_older_keys(tmp_path):
    hf_folder.export(chat_model(tmp_path / "base", rope_parameters=LLAMA3_ROPE), letter_tokenizer(), tmp_path / "out")
    config, settings = (json.loads((tmp_path / f"out/{name}config.json").read_text()) for name in ("", "tokenizer_"))
    assert config["rope_scaling"] | {"rope_theta": config["rope_theta"]} == LLAMA3_ROPE
    assert config["torch_dtype"] == "float32"
    assert (settings["chat_template"], settings["tokenizer_class"]) == (CHATML, "PreTrainedTokenizerFast")
    assert AutoConfig.from_pretrained(tmp_path / "out").rope_parameters == LLAMA3_ROPE


@pytest.mark.parametrize(
    ("family", "original"),
    [
        ("gpt_neox", {"rotary_emb_base": 500.0, "rotary_pct": 0.5}),
        ("phi", {"rope_theta": 500.0, "partial_rotary_factor": 0.25}),
        ("phi3", {"rope_scaling": {"type": "longrope", "short_factor": [1.0] * 48, "long_factor": [2.0] * 48}}),
        ("qwen3_moe", {"rope_theta": 500.0, "num_experts": 4}),
        ("granitemoehybrid", {"num_hidden_layers": 2, "layer_types": ["mamba", "attention"]}),
        ("nemotron_h", {"num_hidden_layers": 3, "hybrid_override_pattern": "ME*"}),
        ("gemma4_text", {"global_head_dim": 64, "attention_k_eq_v": True, "num_global_key_value_heads": 2}),
        (
            "gemma3_text",
            {
                "rope_theta": 500.0,
                "rope_local_base_freq": 50.0,
                "rope_scaling": {"rope_type": "linear", "factor": 8.0},
            },
        ),
    ],
)
def test_a_config_of_transformers_4_keeps_its_keys(family, original):
    written = json.loads(AutoConfig.for_model(family, **json.loads(json.dumps(original))).to_json_string())
    assert original.items() <= with_legacy_keys(written).items()
    assert "__float__" not in json.dumps(with_legacy_keys(written))
    assert original.items() <= with_legacy_keys({"text_config": written})["text_config"].items()
