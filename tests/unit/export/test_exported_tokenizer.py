"""What a tokenizer came with goes on with it, and other programs can read it: older transformers, llama.cpp, vLLM."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig, PreTrainedTokenizerFast

from swarm.data.text.tokenizer import is_byte_tokenizer
from swarm.export import run_export
from tests.unit.inference.support import make_weights

SIZES: dict[str, Any] = {
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 128,
    "pad_token_id": 0,
}
TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>{% endif %}"
)


@pytest.fixture
def chat_tokenizer(tmp_path: Path) -> Path:
    """Of a chat model: markers after the vocabulary, a template, and a file that transformers does not write."""
    core = Tokenizer(models.BPE(vocab={chr(97 + letter): letter for letter in range(26)} | {"</s>": 26}, merges=[]))
    core.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=core,
        eos_token="</s>",
        additional_special_tokens=["<|im_start|>", "<|im_end|>"],
        chat_template=TEMPLATE,
    )
    folder = tmp_path / "tokenizer"
    tokenizer.save_pretrained(folder)
    (folder / "tokenizer.model").write_bytes(b"sentencepiece")
    GenerationConfig(eos_token_id=[28], temperature=0.6, do_sample=True).save_pretrained(folder)
    return folder


def test_a_chat_model_leaves_with_all_that_it_needs_to_chat(chat_tokenizer: Path, tmp_path: Path) -> None:
    config = {"model_type": "llama", **SIZES, "vocab_size": 32}
    weights = make_weights(tmp_path / "run", model={"config": config}, tokenizer=str(chat_tokenizer))
    out = tmp_path / "model"
    run_export.export_run(weights, out)
    assert (out / "tokenizer.model").read_bytes() == b"sentencepiece"
    tokenizer = AutoTokenizer.from_pretrained(out)
    assert tokenizer.convert_tokens_to_ids("<|im_end|>") == 28 and tokenizer.chat_template == TEMPLATE
    assert tokenizer("ab<|im_end|>")["input_ids"] == [0, 1, 28]
    generation = GenerationConfig.from_pretrained(out)
    assert set(generation.eos_token_id) == {26, 28}, "the end of a text, and that of an answer"
    assert generation.temperature == 0.6
    settings = json.loads((out / "tokenizer_config.json").read_text())
    assert settings["tokenizer_class"] == "PreTrainedTokenizerFast", "the name that transformers 4 knows"
    assert settings["added_tokens_decoder"]["28"]["special"], "where llama.cpp looks for markers"
    assert str(tmp_path) not in json.dumps(settings)


def test_llama_cpp_can_read_the_byte_tokens_of_a_llama(tmp_path: Path) -> None:
    """Its converter wants tokens such as <0x41>, and byte_fallback."""
    weights = make_weights(tmp_path / "run", model={"config": {"model_type": "llama", **SIZES, "vocab_size": 257}})
    out = tmp_path / "model"
    run_export.export_run(weights, out)
    core = json.loads((out / "tokenizer.json").read_text())
    assert core["model"]["byte_fallback"] and core["decoder"]["type"] == "Sequence"
    assert core["model"]["vocab"]["<0x41>"] == 0x41 and core["model"]["vocab"]["\u2581"] == 0x20
    tokenizer = AutoTokenizer.from_pretrained(out)
    text = "naïve <eos> <0x41> 漢字\n\t x  . do n't"
    assert tokenizer(text)["input_ids"] == list(text.encode()) and is_byte_tokenizer(tokenizer)
    assert tokenizer.decode(list(text.encode())) == text
    assert "llama.cpp" not in (out / "README.md").read_text()


def test_the_card_says_what_other_programs_leave_out(tmp_path: Path) -> None:
    """llama.cpp and vLLM give Gemma models the embedding as head, also where the head was trained apart from it."""
    config = {"model_type": "gemma2", **SIZES, "vocab_size": 300}
    weights = make_weights(tmp_path / "run", model={"config": config})
    run_export.export_run(weights, tmp_path / "model")
    card = (tmp_path / "model" / "README.md").read_text()
    assert "expect tied weights in Gemma models" in card and "cannot convert it to GGUF" in card


def test_a_frozen_head_stays_one_with_the_embedding(tmp_path: Path) -> None:
    config = {"model_type": "gemma2", **SIZES, "vocab_size": 300, "tie_word_embeddings": True}
    weights = make_weights(tmp_path / "run", model={"config": config, "lora": {"rank": 2}})
    run_export.export_run(weights, tmp_path / "model")
    model: Any = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert model.config.tie_word_embeddings and model.lm_head.weight is model.model.embed_tokens.weight
    assert "expect tied weights" not in (tmp_path / "model" / "README.md").read_text()
    ids = torch.tensor([[84, 104, 101]])
    with torch.no_grad():
        wanted = weights.load().model.eval()(input_ids=ids).logits
        torch.testing.assert_close(model(input_ids=ids).logits, wanted, rtol=1e-4, atol=1e-5)
