"""Adapters that PEFT or swarm has written can be used like models."""

import json
from pathlib import Path

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

from swarm.cli import chat, evaluate, export
from swarm.errors import ConfigError
from swarm.inference.opened_model import open_model
from tests.hub_support import small_hub
from tests.unit.export.chat_models import chat_model, chat_rows
from tests.unit.inference.support import adapted, make_home, make_weights

IDS = list(range(1, 20))


def peft_adapter(folder, base, *, rows=None, saves_rows=True, **options):
    """Saves an adapter with random values, and returns PEFT's logits for `IDS`."""
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    if rows:
        model.resize_token_embeddings(rows, mean_resizing=False)
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=2, **options)).eval()
    with torch.no_grad():
        for parameter in filter(lambda one: one.requires_grad, model.parameters()):
            parameter += 0.1 * torch.randn_like(parameter)
        model.save_pretrained(folder, save_embedding_layers=bool(rows) and saves_rows)
        return model(torch.tensor([IDS])).logits[0, -1]


def logits(path, **options):
    with open_model(path, device="cpu", say=print, **options) as target:
        return target.model.next_logits(IDS)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "options",
    [
        {"use_dora": True, "use_rslora": True, "rank_pattern": {"v_proj": 4}},
        {"modules_to_save": ["lm_head"]},
        {"target_modules": ["lm_head", "q_proj"]},
        {"target_modules": ["embed_tokens"], "rows": 270},
        {"trainable_token_indices": [2, 3]},
        {"trainable_token_indices": [264, 265], "rows": 266},
        {"trainable_token_indices": [264, 265], "rows": 266, "saves_rows": False},
        {"layer_replication": [(0, 2), (1, 2)]},
        {"trainable_token_indices": {"embed_tokens": [2, 3], "lm_head": [2, 3, 2]}},
    ],
)
def test_an_adapter_on_a_tied_model_gives_the_logits_of_peft(tmp_path, options):
    chat_model(tmp_path / "base", tie_word_embeddings=True)
    expected = peft_adapter(tmp_path / "adapter", tmp_path / "base", **options)
    torch.testing.assert_close(logits(tmp_path / "adapter"), expected, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_our_adapter_finds_its_base_at_home_and_equals_its_checkpoint(tmp_path, capsys):
    settings = adapted(tmp_path / "base")
    settings["model"]["lora"]["base"] = "fp32"
    (make_home(tmp_path / "home", make_weights(tmp_path, **settings)) / "base.txt").write_text(str(tmp_path / "base"))
    assert export.main([str(tmp_path / "adapter"), "--adapter", "--home", str(tmp_path / "home")]) == 0
    torch.testing.assert_close(logits(tmp_path / "adapter", home=tmp_path / "home"), logits(tmp_path / "home"))
    (tmp_path / "base").rename(tmp_path / "moved")
    words = [
        str(tmp_path / "adapter"),
        "--home",
        str(tmp_path / "home"),
        "--prompt",
        "a",
        "--max-tokens",
        "1",
        "--device",
        "cpu",
    ]
    assert chat.main(words) == 2 and "the base of" in capsys.readouterr().err
    assert chat.main([*words, "--base", str(tmp_path / "moved")]) == 0


@pytest.mark.slow
def test_an_adapter_on_the_hub_is_evaluated_on_the_rows_of_its_base(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("SWARM_HOME", str(tmp_path / "home"))
    with small_hub(tmp_path, monkeypatch) as hub:
        chat_model(hub.add("models", "ada/base"))
        peft_adapter(hub.add("models", "ada/adapter"), "ada/base")
        rows, losses = chat_rows(tmp_path / "rows.jsonl"), []
        for name in ("ada/base", "ada/adapter"):
            capsys.readouterr()
            assert evaluate.main([name, "--data", rows, "--json", "--device", "cpu"]) == 0
            losses.append(json.loads(capsys.readouterr().out))
    assert losses[0]["tokens"] == losses[1]["tokens"] and losses[0]["nats_per_token"] != losses[1]["nats_per_token"]


def test_an_unusable_adapter_is_explained(tmp_path):
    chat_model(tmp_path / "base")
    peft_adapter(folder := tmp_path / "adapter", tmp_path / "base")
    config = json.loads((folder / "adapter_config.json").read_text())
    for change, message in [
        ({"base_model_name_or_path": None}, "does not name its base"),
        ({"r": 3}, "size mismatch"),
        ({"target_modules": ["k_proj"]}, "missing adapter keys"),
        ({"task_type": "SEQ_CLS"}, "causal language model"),
    ]:
        (folder / "adapter_config.json").write_text(json.dumps(config | change))
        with pytest.raises(ConfigError, match=message):
            logits(folder)
    (folder / "adapter_model.safetensors").rename(folder / "adapter_model.bin")
    with pytest.raises(ConfigError, match=r"no adapter_model\.safetensors"):
        logits(folder)


@pytest.mark.slow
def test_an_adapter_beside_the_config_of_its_base_answers_and_stops_as_in_peft(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as hub:
        model, folder = chat_model(base := tmp_path / "base"), hub.add("models", "ada/adapter")
        tokenizer, expected = AutoTokenizer.from_pretrained(base), peft_adapter(folder, base)
        stops = {*tokenizer.added_tokens_decoder}
        (base / "generation_config.json").write_text(json.dumps({"eos_token_id": [*stops]}))
        model.config.save_pretrained(folder)
        tokenizer.save_pretrained(folder)
        for path in (folder, Path("ada/adapter")):
            with open_model(path, device="cpu", say=print) as target:
                torch.testing.assert_close(target.model.next_logits(IDS), expected, atol=1e-4, rtol=1e-4)
                assert target.prompt_format.stops == stops


@pytest.mark.slow
def test_a_base_in_4_bits_is_dequantized(tmp_path):
    pytest.importorskip("bitsandbytes")
    chat_model(tmp_path / "plain", hidden_size=64)
    nf4, base = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4"), tmp_path / "base"
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "plain", quantization_config=nf4, device_map="cpu")
    model.save_pretrained(base)
    AutoTokenizer.from_pretrained(tmp_path / "plain").save_pretrained(base)
    model.dequantize(torch.float32).save_pretrained(tmp_path / "rounded")  # 4-bit kernels may compute in bfloat16
    expected = peft_adapter(tmp_path / "adapter", tmp_path / "rounded")
    torch.testing.assert_close(logits(tmp_path / "adapter", base=str(base)), expected, atol=1e-4, rtol=1e-4)


def test_an_activated_lora_is_refused_as_such(tmp_path):
    config = peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj"], alora_invocation_tokens=[5, 6])
    peft.get_peft_model(chat_model(tmp_path / "base"), config).save_pretrained(tmp_path / "adapter")
    with pytest.raises(ConfigError) as caught, open_model(tmp_path / "adapter", base=str(tmp_path / "base"), say=print):
        pass
    assert "aLoRA" in caught.value.why and "base" not in caught.value.do
