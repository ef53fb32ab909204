"""The limits of llama.cpp and vLLM are told before the training, and the summary offers only what works."""

import dataclasses

import pytest
from published_configs import PUBLISHED

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.events import Warning
from swarm.export.runtimes.gguf_export import ollama_options
from swarm.home.home import Home
from swarm.launch.model_details import run_to_start
from swarm.launch.run_warnings import export_limits
from swarm.ui.ending import ending_of
from tests.unit.export.chat_models import chat_model
from tests.unit.inference.support import make_run
from tests.unit.model.published_support import shallow_checkpoint

MISTRAL_SMALL = {"model_type": "mistral3", "text_config": {"model_type": "mistral"}}


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    return shallow_checkpoint("gemma-3-1b", tmp_path_factory.mktemp("gemma"))


def run_of(tokenizer, **model):
    data = DataConfig(stdlib=True)
    return RunConfig("run", ModelConfig(**model), data=data, tokenizer=str(tokenizer))


@pytest.mark.parametrize(
    ("config", "lora", "warns"),
    [
        (PUBLISHED["gemma-4-e2b"], None, True),
        ({"model_type": "cohere2"}, None, True),
        (PUBLISHED["gemma-3-4b"], LoraConfig(tokens=[7]), True),
        (PUBLISHED["gemma-3-4b"], LoraConfig(), False),
        (MISTRAL_SMALL, None, False),
    ],
)
def test_a_head_that_they_ignore_and_the_converter_are_named(gemma, config, lora, warns):
    run = run_of(gemma, config=config, lora=lora)
    *warnings, note = export_limits(run)
    assert ["unties the LM head" in one.text for one in warnings] == [True] * warns
    assert "--converter" in note.text
    assert ollama_options(run, None) == (None if warns else " --converter LLAMA_CPP_FOLDER")


def test_the_start_tells_the_limits(gemma, tmp_path):
    events = []
    run = dataclasses.replace(run_of(gemma, source=str(gemma)), fragments=1)
    run_to_start(run, None, folder=None, files=LocalFiles(), emit=events.append)
    assert any(isinstance(event, Warning) and "LM head" in event.text for event in events)


def test_the_summary_offers_ollama_only_if_it_works(tmp_path):
    chat_model(tmp_path / "base")
    run = run_of(tmp_path / "base", source=str(tmp_path / "base"))
    assert ollama_options(run, None) == "" and not list(export_limits(run))
    with Home.open(tmp_path / "home") as home:
        assert "in Ollama" in ending_of(run, home, tokens=1).next_steps
        assert "in Ollama" not in ending_of(run, home, tokens=1, ollama_options=None).next_steps


def test_a_pretraining_ends_with_how_to_extend_it_and_to_train_all_its_weights(tmp_path):
    run, _ = make_run(tmp_path, model={"from_scratch": True})
    with Home.open(tmp_path / "home") as home:
        steps = ending_of(run, home, tokens=1000).next_steps
    assert steps["train on"].endswith(" --full") and "run set --total-tokens 2000" in steps["extend it"]
