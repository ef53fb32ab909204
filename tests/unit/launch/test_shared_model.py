"""`--share-model` starts a run from a copy of a hub model, which peers pass on."""

import dataclasses
import errno
import shutil
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

from swarm.cli.start import start_config
from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.host.hub.gated_models import access_note
from swarm.launch.from_model import run_from_model, write_run_file
from swarm.launch.run_choice import complete_run, draft_run
from swarm.launch.shared_model import shared_model_folder
from swarm.peer.join.run_folder import needs_model_from_peers
from tests.hub_support import small_hub
from tests.unit.inference.support import adapted


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as hub:
        adapted(hub.add("models", "ada/tiny"))
        hub.tokens["ada/tiny"] = "hf_ada"
        monkeypatch.setenv("HF_TOKEN", "hf_ada")
        yield hub


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).expanduser().iterdir() if path.name[0] != "."}


@pytest.mark.slow
def test_friends_get_the_model_from_peers_only_if_the_owner_asks_for_it(asked, hub, tmp_path, monkeypatch):
    plain = dataclasses.replace(asked, model="ada/tiny", lora=True, private=True)
    shared, events = dataclasses.replace(plain, share_model=True), []
    assert run_from_model(dataclasses.replace(shared, check=True))[0].model.source == "ada/tiny"
    with Home.open(tmp_path / "home") as home:
        assert load_run(write_run_file(plain, home, print).run).model.source == "ada/tiny"
        assert not (home.path / "models").exists()
        file = write_run_file(shared, home, events.append).run
        assert any("licence" in event.text for event in events)

        monkeypatch.delenv("HF_TOKEN")
        shutil.rmtree(tmp_path / "cache")
        hub.asked.clear()
        assert write_run_file(shared, home, print).run == file
    run, _ = complete_run(draft_run(file))
    assert run.shares_base and run.shares_tokenizer and needs_model_from_peers(run, None)
    assert not access_note(run) and not hub.asked


def test_a_sharded_revision_is_copied_from_a_cache_on_another_file_system(hub, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    revision = hub.add("models", "ada/tiny", "v2")
    adapted(revision)
    model = AutoModelForCausalLM.from_pretrained(revision)
    (revision / "model.safetensors").unlink()
    model.save_pretrained(revision, max_shard_size="20KB")
    monkeypatch.setattr("swarm.launch.shared_model.os.link", refuse)
    folder = shared_model_folder("ada/tiny", "v2", tmp_path / "home", print)
    assert "model.safetensors.index.json" in contents(folder) and contents(folder) == contents(revision)
    assert shared_model_folder(folder, None, tmp_path / "home", print) == folder


def test_an_owner_without_access_is_told_to_log_in(hub, tmp_path, monkeypatch):
    monkeypatch.delenv("HF_TOKEN")
    with pytest.raises(ConfigError, match="hf auth login"):
        shared_model_folder("ada/tiny", None, tmp_path / "home", print)
    assert not (tmp_path / "home").exists()


def test_an_open_run_cannot_share_its_model(asked):
    words = ["ada/tiny", "letters", "--no-share-text", "--share-model"]
    assert start_config(words).share_model
    with pytest.raises(ConfigError, match="--share-model is only for private runs"):
        start_config([*words, "--open"])
