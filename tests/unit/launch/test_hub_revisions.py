"""A new run is pinned to hub commits, and later commits change neither it nor its id."""

import hashlib
import shutil

import pytest
import torch
import yaml

from swarm.config import PeerConfig
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.export.exported_tokenizer import generation_settings, vocabulary_files
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.launch import run_choice
from tests import hub_support
from tests.unit.inference.support import adapted

OWNER = "12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    def commit(folder):
        return hashlib.sha1((folder / "chat_template.jinja").read_bytes()).hexdigest()

    monkeypatch.setattr("simulators.hub._commit", commit)
    with hub_support.small_hub(tmp_path, monkeypatch) as hub:
        for name in ("ada/tiny", "ada/words"):
            adapted(folder := hub.add("models", name))
            (folder / "chat_template.jinja").write_text(f"first of {name}")
        yield hub


def push(hub, name):
    main = hub.add("models", name)
    shutil.copytree(main, main.with_name("before"))
    (main / "chat_template.jinja").write_text("second")
    (main / "vocab.txt").write_text("new")
    (main / "generation_config.json").write_text('{"top_k": 3}')
    (main / "tokenizer.json").write_text((main / "tokenizer.json").read_text() + "\n")


def start(folder, **changes):
    document = {
        "name": "t",
        "model": {"source": "ada/tiny"},
        "tokenizer": "ada/tiny",
        "fragments": 1,
        "data": {"stdlib": True},
    }
    (folder / "run.yaml").write_text(yaml.safe_dump(document | changes))
    config = PeerConfig(new_swarm=True, run=str(folder / "run.yaml"))
    with Home.open(folder / "home") as home:
        run = run_choice.choose_run(config, home, torch.device("cpu"), peer_id=OWNER).run
        save_run(run, home)
    return run


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("tokenizer", ["ada/tiny", pytest.param("ada/words", marks=pytest.mark.slow)])
def test_a_new_commit_changes_neither_the_files_nor_the_id_of_a_run(hub, tmp_path, tokenizer):
    run = start(tmp_path, tokenizer=tokenizer)
    assert len(run.model.revision) == len(run.tokenizer_revision) == 40
    for name in {"ada/tiny", tokenizer}:
        push(hub, name)
    shutil.rmtree(tmp_path / "cache")  # as on the machine of a friend who joins later
    assert load_tokenizer(run).chat_template == f"first of {tokenizer}"
    assert vocabulary_files(run) == {} and "top_k" not in generation_settings(run)
    assert start(tmp_path, tokenizer=tokenizer) == run
    assert load_tokenizer(start(tmp_path, tokenizer=tokenizer, seed=1)).chat_template == "second"


@pytest.mark.slow
def test_the_tokenizer_follows_a_named_revision_of_the_model(hub, tmp_path):
    push(hub, "ada/tiny")
    run = start(tmp_path, model={"source": "ada/tiny", "revision": "before"})
    assert load_tokenizer(run).chat_template == "first of ada/tiny"
    with pytest.raises(ConfigError, match="the revision does not exist"):
        start(tmp_path, model={"source": "ada/tiny", "revision": "typo"})
