"""A run on a model that only its owner may download."""

import shutil

import pytest
import torch
import yaml

from swarm.config import PeerConfig
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.hub import gated_models
from swarm.launch.run_choice import choose_run
from swarm.peer.invitations.inviting import invitation_notes
from swarm.peer.join.run_folder import resolve_base_folder
from swarm.train.held_model import build_held_model
from tests.hub_support import small_hub
from tests.unit.inference.support import adapted

OWNER = "12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr(gated_models, "_copies", {})
    gated_models._needs_token.cache_clear()
    with small_hub(tmp_path, monkeypatch) as hub:
        adapted(hub.add("models", "ada/tiny"))
        monkeypatch.setenv("HF_TOKEN", "hf_ada")
        yield hub


def start(folder):
    model = {"source": "ada/tiny", "lora": {"base": "bf16"}}
    document = {"name": "t", "model": model, "tokenizer": "ada/tiny", "fragments": 1, "data": {"stdlib": True}}
    (folder / "run.yaml").write_text(yaml.safe_dump(document))
    config = PeerConfig(new_swarm=True, run=str(folder / "run.yaml"))
    with Home.open(folder / "home") as home:
        return choose_run(config, home, torch.device("cpu"), peer_id=OWNER).run


@pytest.mark.slow
def test_the_invitation_says_so_and_a_friend_without_access_joins_with_a_copy(hub, tmp_path, monkeypatch):
    run = start(tmp_path)
    assert not gated_models.access_note(run)
    gated_models._needs_token.cache_clear()
    hub.tokens["ada/tiny"] = "hf_ada"
    assert any("ada/tiny is gated" in note and "--base FOLDER" in note for note in invitation_notes("", run))

    monkeypatch.delenv("HF_TOKEN")
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(ConfigError, match="hf auth login"):
        build_held_model(run)
    copy = shutil.copytree(hub.add("models", "ada/tiny"), tmp_path / "copy")
    base = resolve_base_folder(run, RunStore(tmp_path), str(copy))
    assert list(build_held_model(run, weights_from=base).base_digests.values()) == list(run.base_digests)
    assert load_tokenizer(run, base=base).encode("hello")

    (copy / "tokenizer.json").write_text((copy / "tokenizer.json").read_text() + "\n")
    with pytest.raises(ConfigError, match="differs from the one that this run started with"):
        load_tokenizer(run, base=base)
