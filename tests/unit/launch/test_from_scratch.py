"""`--from-scratch` starts a model's architecture from random weights."""

import pytest

from swarm.api.keywords import keyword_arguments
from swarm.cli.start import start_config
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from swarm.launch.run_choice import complete_run, draft_run
from tests.hub_support import small_hub
from tests.unit.inference.support import adapted


@pytest.mark.nightly(after=2)
@pytest.mark.slow_repeats
@pytest.mark.parametrize("place", ["folder", "hub", "shared"])
def test_a_model_needs_no_weights(asked, tmp_path, monkeypatch, place):
    with small_hub(tmp_path, monkeypatch) as hub, Home.open(tmp_path / "home") as home:
        folder = hub.add("models", "ada/tiny")
        adapted(folder)
        (folder / "model.safetensors").unlink()
        model = {"folder": [str(folder)], "hub": ["ada/tiny"], "shared": ["ada/tiny", "--share-model"]}[place]
        config = start_config([*model, "letters", *keyword_arguments({"from_scratch": True, "home": home.path})])
        file = write_run_file(config, home, print).run
        run, _ = complete_run(draft_run(file, is_pinned=True))
        assert write_run_file(config, home, print).run == file
    assert run.model.source is None and run.model.lora is None and run.initial_digests
    assert run.shares_tokenizer == (place != "hub")
    assert len(run.tokenizer_revision) == (40 if place == "hub" else 0)
    assert not any("safetensors" in request for request in hub.asked)


def test_adapters_cannot_start_from_random_weights(asked):
    with pytest.raises(ConfigError, match="--from-scratch cannot be used together with --lora"):
        start_config([asked.model, "letters", "--from-scratch", "--lora"])
