"""A new run begins with what its model has been trained for, although its base is rounded."""

import dataclasses
import json
from pathlib import Path

import families
import pytest
import torch

from swarm.config import LoraConfig, PeerConfig, load_run
from swarm.data.files.local_files import LocalFiles
from swarm.errors import ConfigError, SwarmError
from swarm.home.home import Home
from swarm.launch import base_rounding
from swarm.launch.from_model import write_run_file
from swarm.launch.preview import preview_run
from swarm.launch.run_choice import choose_run
from swarm.launch.source_samples import first_rows
from swarm.model.base.frozen_matrix import freeze_matrix, values_of
from swarm.model.lora import adapt, merge_adapters
from swarm.model.loss import held_out_loss
from swarm.model.support.trial import with_structure
from swarm.train.held_model import CPU, build_held_model
from tests.unit.data.chat_support import letter_tokenizer
from tests.unit.export.chat_models import chat_model

CHAT = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": "Under the old house."}]
OWNER = "12D3KooWKx7A98wXDzJ88DRdZQhWa4zvMRN22SBPrXRLA37gkVTx"
ON_NF4 = ["model.lora.base=nf4", "train.sequence_length=64"]


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text(f"{json.dumps({'messages': CHAT})}\n" * 60)
    return PeerConfig(new_swarm=True, model="model", data="rows.jsonl", home="home", lora=True, set=ON_NF4)


def save_model(*, rounded: bool, steps: int = 40):
    """A model that another program has taught `CHAT` by small steps in its matrices, which were `rounded` before."""
    model = chat_model("model", hidden_size=64, intermediate_size=128, initializer_range=0.5)
    matrices = [one for one in model.model.layers.parameters() if one.ndim == 2]
    for matrix in matrices if rounded else ():
        matrix.data = values_of(freeze_matrix(matrix, "nf4"), torch.float32)
    ids = letter_tokenizer().apply_chat_template(CHAT, return_tensors="pt")["input_ids"]
    optimizer = torch.optim.Adam(matrices, lr=1e-3)
    for _ in range(steps):
        optimizer.zero_grad()
        model(ids, labels=ids).loss.backward()
        optimizer.step()
    model.save_pretrained("model")
    return model


def start(config):
    with Home.open(Path(config.home)) as home:
        return choose_run(write_run_file(config, home, print), home, CPU, peer_id=OWNER)


def loss_above(model, choice):
    rows = first_rows(load_run(next(Path("home/run-files").glob("*.yaml"))), 2, LocalFiles(), print)
    return held_out_loss(choice.held.model, rows) - held_out_loss(model, rows)


def base_of(choice):
    return choice.run.model.lora.base, choice.run.model.lora.correction_rank


@pytest.mark.nightly
def test_a_model_that_was_trained_on_nf4_stays_in_4_bits_and_keeps_its_training(config):
    model = save_model(rounded=True)
    choice = start(config)
    assert base_of(choice) == ("nf4", 64) and abs(loss_above(model, choice)) < 0.05
    build_held_model(choice.run, part=(1, 2), weights_from="model")  # a friend with the folder gets the run's digests
    assert loss_above(model, start(dataclasses.replace(config, set=[*ON_NF4, "model.lora.correction_rank=0"]))) > 2


@pytest.mark.nightly
@pytest.mark.parametrize("family", ["gpt2", "mixtral", "mamba"])
def test_merged_adapters_of_other_kinds_of_layers_are_kept(config, family):
    model = with_structure(families.make(family, vocab_size=264))
    adapt(model, LoraConfig(expert_rank=8), seed=0)
    for name, parameter in model.named_parameters():
        if name.endswith("lora_b"):
            parameter.data.normal_(0, 1e-4)
    model = merge_adapters(model)
    model.save_pretrained("model")
    letter_tokenizer().save_pretrained("model")
    run = start(config).run
    saved, begun = model.state_dict(), merge_adapters(build_held_model(run, weights_from="model").model).state_dict()
    matrices = [name for name in saved if saved[name].ndim > 1 and ("proj" in name or "c_" in name)]
    assert run.model.lora.correction_rank == 64 and matrices
    assert max(float((begun[name] - saved[name]).std()) for name in matrices) < 2e-5


@pytest.mark.nightly
def test_the_preview_says_what_the_start_will_do(config):
    save_model(rounded=True)
    assert "gets a correction" in " ".join(" ".join(preview_run(dataclasses.replace(config, check=True))).split())


@pytest.mark.nightly
def test_a_model_that_4_bits_would_harm_gets_a_wider_base_if_that_fits(config, monkeypatch):
    model = save_model(rounded=False)
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="bf16 does not fit into memory"):
        patch.setattr(base_rounding, "machines_needed", lambda run, *_: 1 if run.model.lora.base == "nf4" else 2)
        start(config)
    choice = start(config)
    assert base_of(choice) == ("bf16", None) and abs(loss_above(model, choice)) < 0.1


@pytest.mark.slow
def test_a_start_that_does_not_fit_is_refused_before_the_base_is_tried(config, monkeypatch):
    save_model(rounded=False, steps=0)
    monkeypatch.delattr(base_rounding, "build_stage")
    with pytest.raises(SwarmError, match="memory"):
        start(dataclasses.replace(config, max_memory=10**8))


@pytest.mark.nightly
def test_an_ordinary_model_is_rounded_as_asked(config):
    save_model(rounded=False, steps=0)
    assert base_of(start(config)) == ("nf4", None)
