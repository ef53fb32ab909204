"""The config of a finished model is made fit for pretraining, and an export claims only what was trained."""

import json

import pytest
import torch
from transformers import AutoTokenizer

from swarm.config import DataConfig, ModelConfig, PeerConfig, RunConfig, SourceConfig, TrainConfig
from swarm.data.text.tokenizer import byte_tokenizer, load_tokenizer
from swarm.errors import ConfigError
from swarm.export.exported_tokenizer import exported_tokenizer, generation_settings
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.launch.new_model.tokenizer_training import CHAT_TEMPLATE, train_tokenizer
from swarm.launch.pretraining_advice import plan_warnings
from swarm.launch.pretraining_config import fit_for_pretraining, with_context
from swarm.model.model_builder import build_model
from swarm.model.support.balancing import is_balanced

SMALL = {
    "vocab_size": 260,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}


def run_of(config, **settings):
    model = ModelConfig(config=config, from_scratch=True)
    return RunConfig("new", model, DataConfig(stdlib=True), fragments=1, **settings)


def fitted(family, chosen=None, **values):
    return fit_for_pretraining({"model_type": family, **SMALL, **values}, byte_tokenizer(), chosen or {})


@pytest.fixture
def chat_folder(tmp_path):
    """The tokenizer and the generation settings of an instruction-tuned model."""
    settings = {"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>", "chat_template": CHAT_TEMPLATE}
    (tmp_path / "tokenizer.json").write_bytes(train_tokenizer(["one two three " * 9], 300)["tokenizer.json"])
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": [5, 6], "top_k": 3}')
    return tmp_path


@pytest.mark.parametrize("padding", [0, 2, 77])
def test_ids_are_the_tokenizers_and_every_row_can_learn(chat_folder, padding):
    original = {"model_type": "llama", **SMALL, "eos_token_id": [3, 4], "bos_token_id": 9, "pad_token_id": padding}
    config = fit_for_pretraining(original, AutoTokenizer.from_pretrained(chat_folder), {})
    assert (config["bos_token_id"], config["eos_token_id"], config["vocab_size"]) == (None, 2, 320)
    assert build_model(run_of(config)).get_input_embeddings().padding_idx is None


@pytest.mark.parametrize(
    "family, chosen", [("gpt2", {}), ("opt", {}), ("gpt_bigcode", {}), ("gpt2", {"resid_pdrop": 0.2})]
)
def test_dropout_is_off_unless_it_is_chosen(family, chosen):
    model = build_model(run_of(fitted(family, chosen)))
    ids = torch.arange(8)[None]
    assert torch.equal(model(ids).logits, model(ids).logits) == (not chosen)


@pytest.mark.parametrize("family", ["glm4_moe", "mixtral", "qwen3_moe"])
def test_experts_are_balanced_or_the_user_is_told(family):
    def warnings(run):
        return " ".join(plan_warnings(run, PeerConfig(), {}))

    run = run_of(fitted(family, moe_intermediate_size=4))
    assert is_balanced(build_model(run)) and "balanced" not in warnings(run)
    assert "not balanced" in warnings(run_of(fitted(family, {"output_router_logits": False})))


@pytest.mark.parametrize("rows, aligned", [(100, 320), (32_000, 32_000), (50_257, 50_304)])
def test_the_vocabulary_only_grows(chat_folder, rows, aligned):
    original = {"model_type": "llama", "vocab_size": rows}
    assert fit_for_pretraining(original, AutoTokenizer.from_pretrained(chat_folder), {})["vocab_size"] == aligned


@pytest.mark.parametrize("family, values", [("roberta", {"is_decoder": True}), ("modernbert-decoder", {})])
def test_a_family_keeps_the_padding_id_that_it_requires(family, values):
    assert fitted(family, pad_token_id=1, **values)["pad_token_id"] == 1


def test_chosen_values_reach_aliases_and_lists_of_layers():
    assert len(build_model(run_of(fitted("gpt2", {"num_hidden_layers": 3}, n_layer=2))).transformer.h) == 3
    assert len(fitted("qwen3", {"num_hidden_layers": 3}, layer_types=["full_attention"] * 2)["layer_types"]) == 3
    with pytest.raises(ConfigError, match=r"did you mean .?hidden_size"):
        fitted("llama", {"hiden_size": 8})
    with pytest.raises(ConfigError, match="not valid"):
        fitted("llama", {"hidden_size": "wide"})


@pytest.mark.parametrize(
    "family, key", [("llama", "max_position_embeddings"), ("gpt2", "n_positions"), ("mpt", "max_seq_len")]
)
def test_the_context_is_the_trained_one_unless_it_is_chosen(family, key):
    assert with_context({"model_type": family}, 64, {})[key] == 64
    assert with_context({"model_type": family}, 64, {key: 512})[key] == 512


def test_a_template_is_exported_only_once_it_is_trained(chat_folder):
    def exported(run, name):
        exported_tokenizer(run, model_type="llama", rows=320).save_pretrained(chat_folder / name)
        return AutoTokenizer.from_pretrained(chat_folder / name)

    run = run_of({"model_type": "llama"}, tokenizer=str(chat_folder), train=TrainConfig(sequence_length=64))
    assert not prompt_format_of_run(run, load_tokenizer(run), 320).is_chat and not generation_settings(run)
    base = exported(run, "base")
    assert (base.chat_template, base.eos_token, base.model_max_length) == (None, "<|endoftext|>", 64)

    sources = {"chats": SourceConfig(format="chat", files=["chats.jsonl"])}
    tuned = run.with_sources(sources, model=ModelConfig(source=base.name_or_path), tokenizer=base.name_or_path)
    chat = exported(tuned, "chat")
    assert chat.chat_template == CHAT_TEMPLATE and "untrained_chat_template" not in chat.init_kwargs
