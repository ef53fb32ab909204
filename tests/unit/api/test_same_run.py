"""A script resumes its run after an update of the libraries, and after its home folder has moved."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import swarm
from swarm.api import launch
from swarm.api.loaded_model import store_model
from swarm.config.home_paths import in_home, without_home
from swarm.data.templates.template_files import TEMPLATES_FILE, pack_templates
from swarm.data.text.tokenizer import load_tokenizer
from swarm.home import run_lookup
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run, saved_run
from swarm.launch.from_adapter import adapter_digest, with_todays_digest
from swarm.launch.from_model import write_run_file
from swarm.launch.run_choice import choose_run
from swarm.network.wire.keys import Keypair
from swarm.peer.join.run_folder import resolve_base_folder
from tests.unit.inference.support import TEXT, adapted

OWNER = Keypair(bytes(32)).peer_id


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    adapted(folder := tmp_path_factory.mktemp("models") / "tiny")
    return folder


@pytest.fixture
def start(monkeypatch):
    """`swarm.start` up to the choice of its run, which it returns."""

    def choose(config, progress):
        with Home.open(Path(config.home)) as home:
            config = write_run_file(config, home, lambda event: None)
            choice = choose_run(config, home, torch.device("cpu"), peer_id=OWNER)
            save_run(choice.run, home)
            base = resolve_base_folder(choice.run, home.run_store(choice.run.run_id), choice.base_folder)
            load_tokenizer(choice.run, base=base)
            return choice.run

    monkeypatch.setattr(launch, "PeerProcess", lambda config: config)
    monkeypatch.setattr(launch, "PeerHandle", choose)
    rows = [f"{number} {TEXT * 9}" for number in range(40)]
    return lambda model, home, **options: swarm.start(model, rows, home=home, **options)


def edit(file, **changes):
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def save_with_older_libraries(folder):
    for name in "config.json", "generation_config.json":
        if (folder / name).exists():
            edit(folder / name, transformers_version="4.0.0")
    edit(folder / "tokenizer_config.json", is_local=False, local_files_only=True)


def test_loaded_model_finds_the_folder_that_other_libraries_have_saved(original, tmp_path):
    model = AutoModelForCausalLM.from_pretrained(original)
    folder = store_model(model, None, str(tmp_path))
    save_with_older_libraries(folder)
    (folder / TEMPLATES_FILE).write_bytes(pack_templates({"default": "of its processor"}))
    (folder / "model.safetensors").rename(folder / "model-00001-of-00001.safetensors")
    folder = folder.rename(folder.with_name("tiny-0123456789ab"))
    tokenizer = AutoTokenizer.from_pretrained(original, local_files_only=True)
    tokenizer(["a", "b"], truncation=True, max_length=4)
    assert store_model(model, tokenizer, str(tmp_path)) == folder


@pytest.mark.parametrize(
    "change",
    [
        lambda model, tokenizer: next(model.parameters()).data.add_(1),
        lambda model, tokenizer: setattr(model.config, "eos_token_id", 3),
        lambda model, tokenizer: setattr(model.generation_config, "eos_token_id", 3),
        lambda model, tokenizer: setattr(tokenizer, "chat_template", "another"),
        lambda model, tokenizer: tokenizer.add_tokens(["<new>"]),
    ],
    ids=["weights", "config", "generation", "template", "vocabulary"],
)
def test_another_loaded_model_gets_another_folder(original, tmp_path, change):
    model, tokenizer = AutoModelForCausalLM.from_pretrained(original), AutoTokenizer.from_pretrained(original)
    folder = store_model(model, tokenizer, str(tmp_path))
    change(model, tokenizer)
    assert store_model(model, tokenizer, str(tmp_path)) != folder


def test_of_two_equal_folders_the_one_with_a_run_is_used(original, tmp_path):
    model = AutoModelForCausalLM.from_pretrained(original)
    folder = store_model(model, None, str(tmp_path))
    used = shutil.copytree(folder, folder.with_name("tiny-ffffffffffff"))
    store = RunStore.of(tmp_path, "run-0123456789ab")
    store.folder.mkdir(parents=True)
    store.config.write("{}")
    store.local_config.write(json.dumps({"tokenizer": str(used)}))
    assert store_model(model, None, str(tmp_path)) == used


def test_adapter_is_the_same_whichever_version_of_peft_has_saved_it(tmp_path):
    config, weights = tmp_path / "adapter_config.json", tmp_path / "adapter_model.safetensors"
    config.write_text(json.dumps({"r": 8, "target_modules": ["q", "v"], "peft_version": "0.17.0"}))
    weights.write_bytes(b"weights")
    digest, of_0_10 = adapter_digest(tmp_path), hashlib.sha256(config.read_bytes() + b"weights").hexdigest()[:12]
    assert with_todays_digest(f"{tmp_path} {of_0_10}") == f"{tmp_path} {digest}"
    edit(config, target_modules=["v", "q"], peft_version="0.19.0", a_new_key=None)
    assert adapter_digest(tmp_path) == digest
    edit(config, r=4)
    assert adapter_digest(tmp_path) not in ("", digest)


@pytest.mark.slow
@pytest.mark.parametrize("lora", [False, True])
def test_folder_that_is_saved_again_resumes_its_run(start, original, tmp_path, lora):
    folder = shutil.copytree(original, tmp_path / "model")
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}")
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates" / "tool_use.jinja").write_text("{{ tools }}{{ messages[0].content }}")
    run = start(folder, tmp_path / "home", lora=lora)
    save_with_older_libraries(folder)
    assert start(folder, tmp_path / "home", lora=lora).run_id == run.run_id


@pytest.mark.slow
@pytest.mark.parametrize("is_of_0_10", [False, True])
def test_moved_home_resumes_the_run_of_a_loaded_model_and_rows(start, original, tmp_path, is_of_0_10):
    model, old, new = AutoModelForCausalLM.from_pretrained(original), tmp_path / "old", tmp_path / "new"
    run = start(model, old, lora=True, eval_data=[TEXT * 3] * 20)
    [file] = old.glob("run-files/*.yaml")
    digest = run_lookup.inputs_digest(file)
    if is_of_0_10:
        RunStore.of(old, run.run_id).inputs.write(run_lookup._digest_with_home(file))
    old.rename(new)
    assert run_lookup.inputs_digest(new / "run-files" / file.name) == digest
    with Home.open(new) as home:
        stored = saved_run(home)
        assert str(old) not in f"{stored} {home.run_store(run.run_id).base.read_path()}"
    assert start(model, new, lora=True, eval_data=[TEXT * 3] * 20).run_id == run.run_id
    shutil.rmtree(new / "run-files")
    assert start(model, new, lora=True, eval_data=[TEXT * 3] * 20).run_id == run.run_id


@pytest.mark.parametrize(
    ("entry", "rest"),
    [
        ("models/new-0123456789ab", "/books"),
        ("models/hub-0123456789ab-config", "/gpt2"),
        ("rows/rows-0123456789ab.jsonl", ""),
        ("rewards/0123456789ab", "/digits.py:digits"),
    ],
)
@pytest.mark.parametrize("old", ["/mnt/old disk/.swarm", "~/.swarm", "C:\\Users\\ada\\.swarm"])
def test_only_what_the_home_folder_has_moves_with_it(tmp_path, old, entry, rest):
    path = f"{old}/{entry}{rest}".replace("/", "\\" if "\\" in old else "/")
    others = ["/data/models/llama", "org/models", 3]
    assert in_home([path, *others], tmp_path) == [path, *others]
    (tmp_path / entry).mkdir(parents=True)
    (tmp_path / "models" / "llama").mkdir(parents=True)
    assert in_home({"a": [path, *others]}, tmp_path) == {"a": [f"{tmp_path.as_posix()}/{entry}{rest}", *others]}
    assert without_home([path, *others]) == [entry + rest, *others]
