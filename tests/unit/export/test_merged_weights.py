"""An export of adapters is merged a fragment at a time. So is the model for Python."""

import gc
import json
import weakref

import families
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from swarm.cli import export
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from swarm.export import merged_weights
from swarm.export.merged_weights import plain_weights
from swarm.home.run_store import RunStore
from swarm.inference import global_weights, model_placement
from swarm.inference.current_model import load_current_model
from swarm.inference.opened_model import open_model
from swarm.model.lora import is_adapted
from swarm.peer.join.run_folder import STARTED_HERE, resolve_base_folder
from tests.unit.inference.support import make_home, make_weights
from tests.unit.model.parts_support import trained

IDS = torch.tensor([[84, 104, 101, 32]])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("merged")
    trained("llama", tie_word_embeddings=True).bfloat16().save_pretrained(folder / "base")
    byte_tokenizer().save_pretrained(folder / "base")
    return folder


@pytest.fixture(scope="module")
def logits(folder):
    """Of the model that was trained, whose checkpoint is in the folder's `home`."""
    model = {"config": None, "source": str(folder / "base"), "lora": {"rank": 2}}
    found = make_weights(folder / "run", model=model, fragments=4)
    resolve_base_folder(found.run, RunStore(make_home(folder / "home", found)), str(folder / "base"))
    return found.load().model.eval()(input_ids=IDS).logits.detach()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("is_large", "options", "dtype"),
    [
        (False, [], "float32"),
        (False, ["--dtype=bf16"], "bfloat16"),
        (True, [], "bfloat16"),
        (True, ["--dtype=fp32"], "float32"),
    ],
)
def test_only_a_large_export_is_rounded_by_default(folder, logits, tmp_path, monkeypatch, is_large, options, dtype):
    if is_large:
        monkeypatch.setattr(merged_weights, "MAX_EXACT_PARAMETERS", 100)
    assert export.main([str(tmp_path / "out"), "--home", str(folder / "home"), *options]) == 0
    stored = load_file(tmp_path / "out/model.safetensors")
    config = json.loads((tmp_path / "out/config.json").read_text())
    assert {tensor.dtype for tensor in stored.values()} == {getattr(torch, dtype)} and config["dtype"] == dtype
    assert "lm_head.weight" not in stored and config["tie_word_embeddings"]
    assert export.main([str(tmp_path / "exact"), "--home", str(folder / "home"), "--dtype=fp32"]) == 0
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "exact", dtype=torch.float32)
    torch.testing.assert_close(model(input_ids=IDS).logits, logits, rtol=0, atol=1e-5)
    exact = load_file(tmp_path / "exact/model.safetensors")
    torch.testing.assert_close(stored, {name: exact[name].to(getattr(torch, dtype)) for name in exact}, rtol=0, atol=0)
    card = (tmp_path / "out/README.md").read_text()
    assert f"of {model.num_parameters():,} parameters" in card
    assert ("rounded to bfloat16." in card) == (dtype == "bfloat16")


def test_adapters_take_no_dtype(folder, logits, tmp_path, capsys):
    assert export.main([str(tmp_path / "out"), "--home", str(folder / "home"), "--adapter", "--dtype", "bf16"]) == 2
    assert "--dtype is for a whole model" in capsys.readouterr().err


def test_at_most_two_fragments_are_in_memory(folder, logits, monkeypatch):
    build, built, alive = global_weights.GlobalWeights.initial_part, [], []

    def noted(self, part):
        held = build(self, part)
        built.append(weakref.ref(held.model.model.layers[part[0]].mlp.up_proj.base))
        alive.append(sum(one() is not None for one in built))
        return held

    monkeypatch.setattr(global_weights.GlobalWeights, "initial_part", noted)
    gc.disable()  # the export must not depend on when Python looks for cycles
    try:
        weights = plain_weights(global_weights.from_folder(folder / "home", say=print))
        assert {name for name, _ in weights.tensors} == weights.model.state_dict().keys()
    finally:
        gc.enable()
    assert alive == [1, 2, 1, 1]


def test_a_cpu_without_memory_to_spare_answers_from_the_compact_base(folder, logits, monkeypatch):
    monkeypatch.setattr(model_placement, "available_bytes", lambda: 100_000)
    with open_model(folder / "home", device="cpu", say=print) as opened:
        assert is_adapted(opened.model._model)
        torch.testing.assert_close(opened.model.next_logits(IDS[0].tolist()), logits[0, -1])


def test_an_export_that_is_larger_than_the_free_memory_is_announced(folder, monkeypatch):
    monkeypatch.setattr(model_placement, "available_bytes", lambda: 1000)
    said = []
    with open_model(folder / "base", device="cpu", say=said.append) as opened:
        assert opened.model.module.model.layers[0].mlp.up_proj.base.dtype == torch.bfloat16
    assert len(said) == 1 and "read from disk for each token" in said[0]


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("as_peft", [False, True])
def test_the_current_model_computes_what_was_trained(folder, logits, as_peft):
    model, tokenizer = load_current_model(folder / "home", as_peft=as_peft, dtype=torch.float32)
    assert type(model).__name__ == ("PeftModelForCausalLM" if as_peft else "LlamaForCausalLM") and not model.training
    torch.testing.assert_close(model(input_ids=tokenizer("The ", return_tensors="pt").input_ids).logits, logits)
    assert all(one.requires_grad == ("lora" in name or not as_peft) for name, one in model.named_parameters())


def test_run_without_adapters_cannot_load_as_peft(tmp_path):
    make_home(tmp_path / "home", make_weights(tmp_path / "run"))
    with pytest.raises(ConfigError, match="has no adapters"):
        load_current_model(tmp_path / "home", as_peft=True)


@pytest.mark.nightly
def test_the_peft_model_of_a_multimodal_checkpoint_has_its_adapters(tmp_path):
    families.make_checkpoint("qwen3_5", vocab_size=264, max_position_embeddings=512).save_pretrained(tmp_path / "base")
    byte_tokenizer().save_pretrained(tmp_path / "base")
    model = {"config": None, "source": str(tmp_path / "base"), "lora": {"rank": 2}}
    found = make_weights(tmp_path / "run", model=model)
    make_home(tmp_path / "home", found)
    model, _ = load_current_model(tmp_path / "home", base=str(tmp_path / "base"), as_peft=True)
    wanted = found.load().model.eval()(input_ids=IDS).logits
    torch.testing.assert_close(model(input_ids=IDS).logits, wanted, rtol=1e-4, atol=1e-4)


@pytest.mark.slow
def test_a_large_export_is_evaluated_and_sampled_like_a_small_one(folder, logits, tmp_path, monkeypatch, capsys):
    def evaluate(name):
        words = [str(tmp_path / name), "--home", str(folder / "home"), "--dtype=bf16", "--evaluate", "--json"]
        assert export.main(words) == 0
        return json.loads(capsys.readouterr().out)

    (next((folder / "home/runs").iterdir()) / "data.txt").write_text(STARTED_HERE)
    monkeypatch.setattr("swarm.cli.export.SAMPLE_TOKENS", 8)
    small = evaluate("small")
    monkeypatch.setattr(model_placement, "MAX_FP32_BYTES", 0)
    large = evaluate("large")
    assert large["held_out_loss"] == pytest.approx(small["held_out_loss"], abs=2e-4)
    assert large["sample"] == small["sample"] != ""
