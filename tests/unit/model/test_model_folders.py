"""Training, its preview and inference make the same model of a folder, or refuse it for the same reason."""

import dataclasses
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from swarm.config import PeerConfig
from swarm.data.files.local_files import LocalFiles
from swarm.errors import ConfigError
from swarm.inference.opened_model import open_model
from swarm.launch.from_model import run_from_model
from swarm.launch.model_details import previewed_run
from swarm.model.model_builder import build_model
from swarm.model.weights.weight_files import INDEX, ONE
from swarm.train.held_model import build_held_model
from tests.hub_support import small_hub
from tests.unit.export.chat_models import chat_model, chat_rows
from tests.unit.inference.test_peft_folders import IDS, peft_adapter

FOLDER = Path("model")
QUERY = "model.layers.1.self_attn.q_proj.weight"


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SWARM_HOME", str(tmp_path / "home"))
    chat_rows(Path("rows.jsonl"))
    return chat_model(FOLDER)


def logits_of(model):
    return model(torch.tensor([IDS])).logits[0, -1].detach()


def chat(source=FOLDER, say=print):
    with open_model(Path(source), device="cpu", say=say) as opened:
        return opened.model.next_logits(IDS)


def start(source=FOLDER, *, lora=True):
    """The logits with which a run begins, after the checks that a start shares with `--check`."""
    config = PeerConfig(new_swarm=True, model=str(source), data="rows.jsonl", home="home", lora=lora)
    written = run_from_model(config)[0]
    run = previewed_run(written, config, None, files=LocalFiles(), emit=print)
    folder = None if run.model.source else written.model.source
    return logits_of(
        build_held_model(run, weights_from=folder).model if lora else build_model(run, weights_from=folder)
    )


def assert_all_compute(wanted, source=FOLDER):
    for found in (chat(source), start(source), start(source, lora=False)):
        torch.testing.assert_close(found, wanted, atol=1e-4, rtol=1e-4)


def assert_all_refuse(reason):
    errors = []
    for command in (chat, start):
        with pytest.raises(ConfigError, match=reason) as caught:
            command()
        errors.append((caught.value.why, caught.value.do.replace(str(Path.cwd()) + "/", "")))
    assert errors[0] == errors[1]


def rewrite(change, file=FOLDER / ONE):
    save_file({name: one.clone() for name, one in change(load_file(file)).items()}, file)


def rename(change, file=FOLDER / ONE):
    rewrite(lambda tensors: {change(name): one for name, one in tensors.items()}, file)


def shard(model):
    model.save_pretrained(FOLDER, max_shard_size="40KB")
    (FOLDER / ONE).unlink(missing_ok=True)
    return sorted(FOLDER.glob("*.safetensors"))


def name_base(base, folder=FOLDER):
    file = folder / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"base_model_name_or_path": base}))


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        lambda name: name.replace(".self_attn.", "._fsdp_wrapped_module._checkpoint_wrapped_module.self_attn."),
        lambda name: f"_orig_mod.{name}",
        lambda name: f"module.{name}",
    ],
)
def test_the_names_of_training_wrappers_are_ignored(model, change):
    rename(change)
    assert_all_compute(logits_of(model))


@pytest.mark.slow
def test_shards_need_no_index(model):
    shard(model)
    (FOLDER / INDEX).unlink()
    assert_all_compute(logits_of(model))


@pytest.mark.slow
def test_fp8_is_decoded_alike_everywhere(model):
    values, scales = torch.randn(32, 32).to(torch.float8_e4m3fn), torch.tensor([[0.5, 0.25], [0.125, 1.0]])
    model.get_parameter(QUERY).data = values.float() * scales[torch.arange(32) // 24][:, torch.arange(32) // 24]
    rewrite(lambda tensors: tensors | {QUERY: values, f"{QUERY}_scale_inv": scales})
    settings = {"quantization_config": {"quant_method": "fp8", "weight_block_size": [24, 24]}}
    (FOLDER / "config.json").write_text(json.dumps(json.loads((FOLDER / "config.json").read_text()) | settings))
    assert_all_compute(logits_of(model))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda tensors: {name.replace("mlp", "ffn"): one for name, one in tensors.items()}, "does not know.*ffn"),
        (lambda tensors: {name: one for name, one in tensors.items() if name != QUERY}, f"1 tensors.*{QUERY}"),
        (lambda tensors: tensors | {QUERY: torch.zeros(3, 32)}, f"another shape.*{QUERY}"),
        (lambda tensors: tensors | {QUERY.replace("weight", "lora_A.weight"): torch.ones(2, 32)}, "not merged"),
    ],
)
def test_no_tensor_is_drawn_or_passed_over(change, reason):
    rewrite(change)
    assert_all_refuse(reason)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda file: file.write_bytes(file.read_bytes()[:-100]), "bytes instead of"),
        (lambda file: file.write_bytes(b""), "no valid header"),
        (lambda file: file.write_text("version https://git-lfs.github.com/spec/v1\n"), "git lfs pull"),
        (lambda file: file.unlink(), "is in its index, but missing"),
        (lambda file: (file.unlink(), (FOLDER / INDEX).unlink()), r"shards of \d, and no model"),
        (lambda file: [one.unlink() for one in FOLDER.glob("model*")], "it has no model.safetensors"),
    ],
)
def test_a_damaged_folder_gets_its_cause(model, damage, reason):
    damage(shard(model)[-1])
    assert_all_refuse(reason)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("kind", ["shards", "pickle"])
def test_a_second_set_of_weights_is_refused_unless_it_is_the_same(model, kind):
    def save_second():
        if kind == "shards":
            model.save_pretrained(FOLDER, max_shard_size="40KB")
        else:
            torch.save({name: one.half() for name, one in model.state_dict().items()}, FOLDER / "pytorch_model.bin")

    save_second()
    torch.testing.assert_close(chat(), logits_of(model))
    model.get_parameter(QUERY).data += 0.01
    save_second()
    assert_all_refuse("two different sets of weights")


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("base", ["model", "original"])
def test_an_adapter_beside_its_base_is_applied_once(base):
    shutil.copytree(FOLDER, "original")
    assert_all_compute(peft_adapter(FOLDER, base))


@pytest.mark.slow
def test_an_adapter_beside_its_merged_model_is_left_out_and_the_user_is_told(model):
    shutil.copytree(FOLDER, "original")
    peft_adapter(FOLDER, "original")
    for layer in model.model.layers:
        layer.self_attn.q_proj.weight.data += 0.01
    model.save_pretrained(FOLDER)
    said = []
    torch.testing.assert_close(chat(say=said.append), logits_of(model))
    torch.testing.assert_close(start(), logits_of(model), atol=1e-4, rtol=1e-4)
    assert "is left out" in said[0]


def test_an_adapter_that_may_be_merged_is_refused_with_advice_that_works():
    wanted = peft_adapter(FOLDER, FOLDER)
    name_base("/gone/base")
    with pytest.raises(ConfigError, match="set base_model_name_or_path in that file to model"):
        chat()
    name_base("model")
    torch.testing.assert_close(chat(), wanted, atol=1e-4, rtol=1e-4)


def test_a_run_file_does_not_train_the_base_of_a_folder_without_its_adapter():
    config = PeerConfig(new_swarm=True, model="model", data="rows.jsonl", home="home")
    run = run_from_model(config)[0]
    peft_adapter(FOLDER, FOLDER)
    with pytest.raises(ConfigError, match="has an adapter beside its model"):
        previewed_run(run, dataclasses.replace(config, model=None), None, files=LocalFiles(), emit=print)


@pytest.mark.nightly
def test_an_adapter_beside_its_base_on_the_hub_is_applied(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as hub:
        chat_model(hub.add("models", "ada/base"))
        chat_model(both := hub.add("models", "ada/both"))
        assert_all_compute(peft_adapter(both, "ada/base"), "ada/both")


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "change",
    [
        lambda name: f"base_model.model.{name}",
        lambda name: name.removeprefix("base_model.model."),
        lambda name: "_orig_mod." + name.replace(".weight", ".default.weight"),
    ],
)
def test_an_adapter_with_another_prefix_is_loaded(change):
    wanted = peft_adapter("adapter", FOLDER)
    rename(change, Path("adapter/adapter_model.safetensors"))
    torch.testing.assert_close(chat("adapter"), wanted, atol=1e-4, rtol=1e-4)


def test_an_adapter_with_unknown_tensors_gets_one_example_of_each_kind():
    peft_adapter("adapter", FOLDER)
    rename(lambda name: name.replace(".layers.", ".blocks."), Path("adapter/adapter_model.safetensors"))
    with pytest.raises(ConfigError, match=r"missing adapter keys: \['\S+layers\S+ \.\.\.\] and unexpected.*blocks"):
        chat("adapter")
