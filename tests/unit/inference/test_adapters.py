"""A run of adapters on an nf4 base: exported, evaluated and talked to, with the base where the peer had it, where
`--base` says, or nowhere."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from swarm.cli import chat, evaluate, export
from swarm.errors import ConfigError
from swarm.home.run_store import RunStore
from swarm.inference import global_weights
from swarm.inference.global_weights import GlobalWeights
from swarm.inference.opened_model import open_model
from swarm.model.lora import LoraLinear, is_adapted
from swarm.peer.join.run_folder import resolve_base_folder
from tests.unit.inference.support import adapted, make_home, make_weights

IDS = torch.tensor([[84, 104, 101, 32]])
auto: Any = AutoModelForCausalLM


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("base") / "model"


@pytest.fixture(scope="module")
def weights(base: Path, tmp_path_factory: pytest.TempPathFactory) -> GlobalWeights:
    return make_weights(tmp_path_factory.mktemp("run"), **adapted(base))


@pytest.fixture(scope="module")
def home(weights: GlobalWeights, base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of a peer that was started with --base."""
    folder = tmp_path_factory.mktemp("home")
    resolve_base_folder(weights.run, RunStore(make_home(folder, weights)), str(base))
    return folder


@pytest.fixture
def bare(weights: GlobalWeights, tmp_path: Path) -> Path:
    """Of a peer that nobody told where the base is."""
    make_home(tmp_path / "bare", weights)
    return tmp_path / "bare"


@torch.no_grad()
def test_the_export_is_plain_and_answers_as_the_adapted_model(
    home: Path, weights: GlobalWeights, tmp_path: Path
) -> None:
    assert export.main([str(tmp_path / "model"), "--home", str(home), "--json"]) == 0
    model = auto.from_pretrained(tmp_path / "model")
    assert not is_adapted(model) and "lora" not in " ".join(dict(model.named_parameters()))
    trained = weights.load().model
    assert any(isinstance(module, LoraLinear) for module in trained.modules())
    wanted = trained.eval()(input_ids=IDS).logits
    torch.testing.assert_close(model(input_ids=IDS).logits, wanted, rtol=1e-4, atol=1e-4)
    card = (tmp_path / "model" / "README.md").read_text()
    assert all(state.digest in card for state in weights.states)
    assert "Adapters of rank 2 on a frozen base (nf4)" in card


@pytest.mark.slow
def test_a_home_is_asked_and_says_what_its_export_says(
    home: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert export.main([str(tmp_path / "model"), "--home", str(home)]) == 0
    capsys.readouterr()
    losses, texts = [], []
    for place in (home, tmp_path / "model"):
        assert evaluate.main([str(place), "--home", str(home), "--device", "cpu", "--sequences", "4", "--json"]) == 0
        losses.append(json.loads(capsys.readouterr().out)["nats_per_token"])
        how = ["--prompt", "The quick", "--temperature", "0", "--max-tokens", "6", "--json"]
        assert chat.main([str(place), "--device", "cpu", *how]) == 0
        texts.append(json.loads(capsys.readouterr().out)["text"])
    assert losses[0] == pytest.approx(losses[1], abs=1e-6) and 4 < losses[0] < 8
    assert texts[0] == texts[1]


@pytest.mark.slow
def test_export_asks_for_a_missing_base(
    bare: Path, base: Path, weights: GlobalWeights, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = str(tmp_path / "model")
    assert export.main([out, "--home", str(bare)]) == 2
    said = capsys.readouterr().err
    assert "lacks part 1 of" in said and "--base DIR" in said
    assert not Path(out).exists()
    assert export.main([out, "--home", str(bare), "--base", str(base)]) == 0
    assert evaluate.main([str(bare), "--base", str(base), "--device", "cpu", "--sequences", "2"]) == 0
    assert chat.main([str(bare), "--base", str(base), "--device", "cpu", "--prompt", "a", "--max-tokens", "2"]) == 0
    run_folder = bare / "runs" / weights.run.run_id
    assert not (run_folder / "base.txt").exists(), "who asks writes nothing into a peer's home"
    for place in (run_folder, run_folder / "checkpoints" / "000001"):
        found = global_weights.from_folder(place, base=str(base), say=print)
        assert found.load().base_digests == dict(enumerate(weights.run.base_digests))


def test_wrong_base_folder_is_refused(
    home: Path, base: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(ConfigError, match="there is no folder") as caught:
        global_weights.from_folder(home, base=str(tmp_path / "nowhere"), say=print)
    assert "--base" in caught.value.why and caught.value.do
    other = make_weights(tmp_path / "run", name="whole")
    make_home(tmp_path / "whole", other)
    with pytest.raises(ConfigError, match="--base does not apply to this run"):
        global_weights.from_folder(tmp_path / "whole", base=str(base), say=print)
    with pytest.raises(ConfigError, match="--base is for a home"), open_model(base, base=str(base), say=print):
        pass
    for program in (evaluate, chat):
        with pytest.raises(SystemExit):
            program.main(["--base", str(base), "--initial-peers", "/ip4/1.2.3.4/tcp/1/p2p/x"])
        assert "a live swarm has its own" in capsys.readouterr().err
