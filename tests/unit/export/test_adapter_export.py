"""Adapters leave the swarm alone: in PEFT's layout, without their base, and with the answers that they gave in it."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from swarm.cli import export
from swarm.export.hf_folder import RUN_FILE
from swarm.inference.global_weights import GlobalWeights
from tests.unit.inference.support import adapted, make_home, make_weights

IDS = torch.tensor([[84, 104, 101, 32]])
auto: Any = AutoModelForCausalLM


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("base") / "model"


@pytest.fixture(scope="module")
def weights(base: Path, tmp_path_factory: pytest.TempPathFactory) -> GlobalWeights:
    changes = adapted(base)
    changes["model"]["lora"] = {"rank": 2, "alpha": 6.0, "base": "fp32", "targets": ["q_proj", "fc_in"]}
    return make_weights(tmp_path_factory.mktemp("run"), **changes)


@pytest.fixture(scope="module")
def folder(weights: GlobalWeights, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Exported from the home of a peer whose base is gone: adapters need none."""
    home, out = tmp_path_factory.mktemp("home"), tmp_path_factory.mktemp("out") / "adapter"
    make_home(home, weights)
    assert export.main([str(out), "--home", str(home), "--adapter", "--json"]) == 0
    return out


def test_the_folder_has_the_layout_of_peft(folder: Path, weights: GlobalWeights) -> None:
    config = json.loads((folder / "adapter_config.json").read_text())
    assert (config["peft_type"], config["task_type"], config["r"], config["lora_alpha"]) == ("LORA", "CAUSAL_LM", 2, 6)
    assert config["target_modules"] == ["fc_in", "q_proj"] and config["base_model_name_or_path"] is None
    tensors = load_file(folder / "adapter_model.safetensors")
    layers = ["attn.q_proj", "mlp.fc_in"]
    assert set(tensors) == {
        f"base_model.model.transformer.h.{block}.{layer}.lora_{part}.weight"
        for block in (0, 1)
        for layer in layers
        for part in "AB"
    }
    name = "transformer.h.1.mlp.fc_in.lora_b"
    assert torch.equal(tensors["base_model.model.transformer.h.1.mlp.fc_in.lora_B.weight"], weights.parameters()[name])
    assert not (folder / "config.json").exists(), "transformers would take it for a whole model"
    assert (folder / RUN_FILE).exists() and len(AutoTokenizer.from_pretrained(folder)) == 257
    card = (folder / "README.md").read_text()
    assert 'library_name: "peft"' in card and "PeftModel.from_pretrained(base, folder)" in card
    assert str(Path.home()) not in card and "the model computes what was trained" in card


@torch.no_grad()
def test_peft_answers_as_the_swarm_does(folder: Path, base: Path, weights: GlobalWeights) -> None:
    peft = pytest.importorskip("peft")
    plain = auto.from_pretrained(base)
    before = plain(input_ids=IDS).logits
    model = peft.PeftModel.from_pretrained(plain, folder)
    wanted = weights.load().model.eval()(input_ids=IDS).logits
    found = model(input_ids=IDS).logits
    torch.testing.assert_close(found, wanted, rtol=1e-5, atol=1e-6)
    assert (found - before).abs().max() > 1e-3, "the adapters do something"


@torch.no_grad()
def test_merging_into_a_base_that_is_not_rounded_is_exact(base: Path, weights: GlobalWeights, tmp_path: Path) -> None:
    export.write(weights, tmp_path / "model")
    merged, plain = auto.from_pretrained(tmp_path / "model").state_dict(), auto.from_pretrained(base).state_dict()
    adapters = weights.parameters()
    for name, values in plain.items():
        layer = name.removesuffix(".weight")
        if f"{layer}.lora_a" in adapters:
            values = values + adapters[f"{layer}.lora_b"] @ adapters[f"{layer}.lora_a"] * 3.0
        assert torch.equal(merged[name], values), name
    assert "merged into it here. That is exact." in (tmp_path / "model" / "README.md").read_text()


def test_full_run_has_no_adapter_to_export(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_home(tmp_path / "home", make_weights(tmp_path / "run"))
    out = str(tmp_path / "out")
    assert export.main([out, "--home", str(tmp_path / "home"), "--adapter"]) == 2
    assert "has no adapters" in capsys.readouterr().err
    assert export.main([out, "--home", str(tmp_path / "home"), "--adapter", "--evaluate"]) == 2
    assert "leave out --adapter" in capsys.readouterr().err and not Path(out).exists()
