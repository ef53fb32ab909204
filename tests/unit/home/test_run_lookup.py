"""A repeated command resumes its run, and a command with other inputs starts another."""

import os
import shutil

import pytest
import torch
import yaml
from safetensors.torch import load_file, save_file
from transformers import LlamaConfig, LlamaForCausalLM

from swarm.config import AccessConfig, PeerConfig
from swarm.home.home import Home
from swarm.home.run_lookup import inputs_digest
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.host.presets import run_file
from swarm.launch import run_choice
from swarm.network.wire.keys import Keypair
from tests.unit.inference.support import adapted

OWNER = Keypair(bytes(32)).peer_id
MODEL = {"model_type": "gptj", "n_embd": 16, "n_layer": 2, "n_head": 2, "rotary_dim": 4, "vocab_size": 257}


def start(folder, *, peer_id=OWNER, file="run.yaml", **changes):
    document = {"name": "t", "model": {"config": MODEL}, "fragments": 2, "data": {"stdlib": True}} | changes
    (folder / file).write_text(yaml.safe_dump(document))
    config = PeerConfig(new_swarm=True, run=str(folder / file))
    with Home.open(folder / "home") as home:
        run = run_choice.choose_run(config, home, torch.device("cpu"), peer_id=peer_id).run
        save_run(run, home)
    return run


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("named", [{}, {"format": 1}, {"format": 10}])
def test_a_new_run_has_an_owner_and_a_nonce(tmp_path, named):
    run = start(tmp_path, **named)
    assert run.access == AccessConfig(OWNER) and run.nonce
    assert start(tmp_path, **named).run_id == run.run_id


def test_the_place_and_the_spelling_of_the_file_do_not_matter(tmp_path):
    run = start(tmp_path, train={"total_tokens": 50_000})
    assert start(tmp_path, file="copy.yaml", seed=0, format=10, train={"total_tokens": "50k"}).run_id == run.run_id


@pytest.mark.slow
def test_each_setting_has_its_own_run(tmp_path):
    long = {"total_tokens": 2_000_000}
    files = [
        {"train": long},
        {"train": long | {"learning_rate": 0.002}},
        {"train": long | {"learning_rate": 0.001}},  # the default of the key, but not that of a long run
        {"train": long, "format": 10},
        {"train": long, "fragments": 1},
        {"train": long, "access": {"join": "invite"}},
    ]
    ids = [start(tmp_path, **changes).run_id for changes in files]
    assert len(set(ids)) == len(files)
    assert [start(tmp_path, **changes).run_id for changes in files] == ids


def test_a_run_resumes_whatever_the_start_would_fill_in_today(tmp_path, monkeypatch):
    run = start(tmp_path, train={"total_tokens": 2_000_000})
    monkeypatch.delattr(run_choice, "run_to_start")
    assert start(tmp_path, train={"total_tokens": 2_000_000}).run_id == run.run_id


def test_the_run_of_another_owner_is_not_resumed(tmp_path):
    assert start(tmp_path).run_id != start(tmp_path, peer_id=Keypair(b"x" * 32).peer_id).run_id


def change_weights(model):
    tensors = load_file(model / "model.safetensors")
    last = max(key for key, tensor in tensors.items() if tensor.ndim == 2)
    save_file(tensors | {last: -tensors[last]}, model / "model.safetensors")


def change_config(model):
    config = yaml.safe_load((model / "config.json").read_text())
    (model / "config.json").write_text(
        (model / "config.json").read_text().replace(f'"eos_token_id": {config["eos_token_id"]}', '"eos_token_id": 1')
    )


def change_tokenizer(model):
    (model / "chat_template.jinja").write_text("another")


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "lora"),
    [(change_weights, None), (change_weights, {"rank": 2}), (change_config, None), (change_tokenizer, None)],
)
def test_a_folder_with_another_model_starts_another_run_and_a_copy_does_not(tmp_path, change, lora):
    adapted(model := tmp_path / "model")
    keys = {"model": {"source": str(model), "lora": lora}, "tokenizer": str(model)}
    shutil.copytree(model, tmp_path / "backup", copy_function=shutil.copyfile)
    first = start(tmp_path, **keys)
    os.utime(model / "model.safetensors", (1, 1))
    assert start(tmp_path, **keys).run_id == first.run_id
    change(model)
    assert start(tmp_path, **keys).run_id != first.run_id
    shutil.rmtree(model)
    (tmp_path / "backup").rename(model)
    assert start(tmp_path, **keys).run_id == first.run_id


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
def test_changes_to_the_config_of_a_folder_belong_to_the_run(tmp_path, is_recorded):
    config = LlamaConfig(
        vocab_size=257, hidden_size=16, intermediate_size=16, num_hidden_layers=2, num_attention_heads=2
    )
    LlamaForCausalLM(config).save_pretrained(tmp_path / "model")

    def start_with(**changes):
        given = {"model_type": "llama", **changes} if changes else None
        run = start(tmp_path, model={"source": str(tmp_path / "model"), "config": given})
        if not is_recorded:
            RunStore.of(tmp_path / "home", run.run_id).inputs.delete()
        return run.run_id

    plain, changed = start_with(), start_with(rope_theta=9.0)
    assert start_with() == plain != changed == start_with(rope_theta=9.0)


@pytest.mark.parametrize(("preset", "digest"), [("demo", "b9ea09"), ("gpt-jt", "29985a"), ("gpt-jt-small", "a5e43c")])
def test_the_digest_of_a_preset_never_changes(preset, digest):
    """Otherwise the command that has started it would begin a new run after an update."""
    assert inputs_digest(run_file(preset)).startswith(digest)
