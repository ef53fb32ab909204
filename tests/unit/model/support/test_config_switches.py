"""Keys of config.json that belong to the machine that saved a model are ignored, and do not reach an export."""

import json
from dataclasses import replace

import pytest
import torch
from transformers import AutoModelForCausalLM

from swarm.cli import export
from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.export import hf_folder
from swarm.export.export_settings import without_code
from swarm.inference.opened_model import open_model
from swarm.model.architecture import architecture, from_values
from swarm.model.model_builder import build_model
from tests.hub_support import small_hub
from tests.unit.data.chat_support import letter_tokenizer
from tests.unit.export.chat_models import SIZES, chat_model
from tests.unit.inference.support import make_home, make_weights

SWITCHES = {
    "attn_implementation": "flash_attention_2",
    "experts_implementation": "someone/kernel",
    "output_attentions": True,
    "output_hidden_states": True,
    "return_dict": False,
    "gradient_checkpointing": True,
    "auto_map": {"AutoModelForCausalLM": "modeling_mine.Mine"},
}


def edit(file, **values):
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def assert_is_plain(folder):
    assert not any("modeling_mine" in file.read_text() for file in folder.glob("*config.json"))
    model = AutoModelForCausalLM.from_pretrained(folder)
    assert list(model(torch.tensor([[5, 6]]), use_cache=False).keys()) == ["logits"]
    assert torch.is_tensor(model.generate(torch.tensor([[5, 6]]), max_new_tokens=1))


@pytest.mark.slow
def test_a_folder_with_switches_is_asked_trained_and_exported(tmp_path):
    chat_model(base := tmp_path / "base")
    edit(base / "config.json", **SWITCHES)
    edit(base / "generation_config.json", return_dict_in_generate=True, output_attentions=True)
    edit(base / "tokenizer_config.json", auto_map={"AutoTokenizer": ["modeling_mine.Slow", None]})
    with open_model(base, device="cpu", say=print) as target:
        assert target.model.next_logits([5, 6]).shape == (SIZES["vocab_size"],)
    weights = make_weights(tmp_path, model={"config": None, "source": str(base)}, tokenizer=str(base))
    assert not weights.run.model.config.keys() & SWITCHES.keys()
    assert export.main([str(tmp_path / "out"), "--home", str(make_home(tmp_path / "home", weights))]) == 0
    assert_is_plain(tmp_path / "out")


def test_a_stored_run_with_switches_is_exported_and_keeps_its_config(tmp_path):
    config = {"model_type": "llama", **SIZES, **SWITCHES}
    run = RunConfig("stored", ModelConfig(config=dict(config)), data=DataConfig(stdlib=True))
    hf_folder.export(build_model(run), letter_tokenizer(), tmp_path / "out")
    assert_is_plain(tmp_path / "out")
    assert run.model.config == config


def test_switches_are_dropped_from_a_hub_model_and_from_inner_configs(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as hub:
        chat_model(folder := hub.add("models", "ada/tiny"))
        edit(folder / "config.json", **SWITCHES)
        run = RunConfig("hub", ModelConfig(source="ada/tiny"), data=DataConfig(stdlib=True))
        config = architecture(replace(run, tokenizer="ada/tiny"))
    assert config.return_dict and config._attn_implementation is None
    assert not from_values({"model_type": "gemma3", "text_config": SWITCHES}).text_config.output_attentions


def test_the_files_of_a_processor_name_no_python_files():
    content = json.dumps({"size": 3, "auto_map": {"AutoProcessor": "processing_mine.Mine"}}).encode()
    assert json.loads(without_code("processor_config.json", content)) == {"size": 3}
