"""`--prepare`, and what `swarm invite` says about a friend who is not prepared."""

import shlex
from dataclasses import replace

import pytest
from huggingface_hub import hf_hub_download
from transformers import AutoModelForCausalLM, AutoTokenizer

from swarm.cli import invite, join
from swarm.cli.support import preparation
from swarm.config import AveragingConfig, LoraConfig, ModelConfig, TrainConfig
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.model.weights.weight_files import INDEX
from tests.hub_support import small_hub
from tests.unit.cli.test_invite import make_home, refused
from tests.unit.export.chat_models import chat_model

MODEL = "owner/prepared"


@pytest.fixture
def weights(tmp_path, monkeypatch):
    monkeypatch.setattr(preparation, "quiet_libraries", lambda verbose: None)
    with small_hub(tmp_path, monkeypatch) as hub:
        chat_model(folder := hub.add("models", MODEL))
        yield folder / "model.safetensors"


def test_a_friend_downloads_the_model_before_there_is_a_run(weights, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert invite.main(["--prepare", MODEL, "--home", str(tmp_path / "unused")]) == 0
    printed = capsys.readouterr()
    assert f"scripts/install join --prepare {MODEL}" in printed.err
    assert join.main(shlex.split(printed.out)[2:]) == 0 and "is ready" in capsys.readouterr().err
    for kind in (AutoModelForCausalLM, AutoTokenizer):
        kind.from_pretrained(MODEL, local_files_only=True)


def test_a_model_that_cannot_be_downloaded_is_reported(weights, capsys):
    weights.unlink()
    assert "safetensors" in refused(capsys, join, "--prepare", MODEL)
    assert "is ready" not in refused(capsys, join, "--prepare", "owner/missing")


@pytest.mark.parametrize("command, option", [(invite, "--group"), (join, "--follow")])
def test_only_a_model_of_the_hub_can_be_prepared(capsys, command, option):
    for model in ("./model", "", "a/b c"):
        assert "needs a model on the Hugging Face hub" in refused(capsys, command, "--prepare", model)
    assert "--prepare" in refused(capsys, command, "--prepare", MODEL, option)


@pytest.mark.parametrize("left_s, is_late", [(420, True), (3000, False)])
def test_an_invitation_compares_the_downloads_with_the_time_left(tmp_path, monkeypatch, capsys, left_s, is_late):
    folder, run = make_home(tmp_path / "home")
    with Home.open(folder) as home:
        save_run(run := replace(run, model=ModelConfig(source=MODEL)), home)
    status = {"run_id": run.run_id, "progress": {"seconds_left": left_s}}
    monkeypatch.setattr(preparation, "status_in_run", lambda *_: status)
    with small_hub(tmp_path, monkeypatch) as hub:
        (hub.add("models", MODEL) / INDEX).write_text('{"metadata": {"total_size": 8000000000}}')
        hf_hub_download(MODEL, INDEX)
        assert invite.main(["--home", str(folder)]) == 0
    said = " ".join(capsys.readouterr().err.split())
    assert f"about {left_s // 60} min left" in said and "at least 15 min" in said
    assert (f"swarm invite --prepare {MODEL}" in said) == is_late


@pytest.mark.parametrize(
    "speeds, rounds, held, shares_text, is_saturated",
    [
        ([100, 100], [(2, 2_000)], 4, True, False),
        ([100, 100], [(2, 20_000)], 4, True, True),
        ([100, 5], [(2, 10_500)], 4, True, False),
        ([100, 100], [(2, 20_000), (1, 10_000)], 4, True, False),
        ([100] * 6, [(6, 6_000)], 4, True, True),
        ([100, 100], [(2, 20_000)], 2, True, False),
        ([100, 100], [(2, 20_000)], 4, False, False),
        ([100], [], 4, True, False),
        ([100, 100], [(0, 0), (2, 20_000)], 4, True, True),
        ([100, 100], [(0, 0)], 4, True, False),
    ],
    ids=[
        "short rounds",
        "long rounds",
        "slow friend",
        "new friend",
        "many",
        "stages",
        "own texts",
        "no round",
        "an empty round",
        "only empty rounds",
    ],
)
def test_an_invitation_says_when_rounds_limit_the_run(
    tmp_path, monkeypatch, speeds, rounds, held, shares_text, is_saturated
):
    folder, run = make_home(tmp_path / "home")
    run = replace(
        run,
        fragments=4,
        share_text=shares_text,
        train=TrainConfig(total_tokens=50_000, sequence_length=250, batch_sequences=1),
        averaging=AveragingConfig(adaptive=True, tokens_per_round=1000),
        model=replace(run.model, lora=LoraConfig()),
    )
    status = {
        "progress": {"seconds_left": 3000, "total_tokens": 200_000},
        "peers": [{"tokens_per_s": speed, "held": list(range(held))} for speed in speeds],
        "rounds": [{"contributors": count, "tokens": tokens} for count, tokens in rounds],
    }
    monkeypatch.setattr(preparation, "status_in_run", lambda *_: status)
    note = preparation.arrival_note(Home.open(folder, exclusive=False), run)
    assert ("would not end this run sooner" if is_saturated else "50 min left") in note
