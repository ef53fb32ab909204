"""Friends and exports get all chat templates of the owner's model, and no others."""

import asyncio
import dataclasses
import json
import shutil
from types import SimpleNamespace

import gguf
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from swarm.api.loaded_model import store_model
from swarm.cli import export
from swarm.config.run import AccessConfig
from swarm.data.templates import owner_templates
from swarm.data.templates.named_templates import templates_of
from swarm.data.templates.template_files import TEMPLATES_FILE
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import load_tokenizer, open_tokenizer, training_tokenizer
from swarm.data.text.tokenizer_files import files_digest, has_tokenizer_of, read_tokenizer_files
from swarm.errors import ConfigError
from swarm.home.run_store import RunStore
from swarm.inference.opened_model import open_model
from swarm.mailbox.base_files import missing_uploads, snapshot_name
from swarm.network.wire.keys import Keypair
from swarm.peer.join.kept_model import keep_model, keep_owner_templates
from swarm.peer.join.model_files import MODEL
from swarm.peer.join.model_sharing import ModelObjectSource, ModelReceiver
from swarm.peer.join.remote import NO_REMOTE
from swarm.peer.join.run_folder import resolve_base_folder
from tests.hub_support import small_hub
from tests.unit.data.chat_support import CHATML, letter_tokenizer
from tests.unit.export.chat_models import chat_home, chat_model
from tests.unit.inference.support import make_run
from tests.unit.store.test_object_sources import Swarm

TOOL_USE = "{{ tools | tojson }}" + CHATML
BOTH = {"default": CHATML, "tool_use": TOOL_USE}
OWNER = Keypair(bytes(32))
CHAT = {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]}
TOOLS = [{"type": "function", "function": {"name": "find"}}]


@pytest.fixture(autouse=True)
def no_known_stores(monkeypatch):
    monkeypatch.setattr(owner_templates, "_files", {})


def model_with(folder, templates, *, as_processor=False):
    chat_model(folder, tokenizer=letter_tokenizer(None if as_processor else templates))
    if as_processor:
        (folder / "chat_template.json").write_text(json.dumps({"chat_template": templates}))
    return folder


def started(tmp_path, *, is_stored=False, templates=BOTH, **options):
    """A run as friends see it, and the store of its owner. A stored run's digest leaves out the further templates."""
    base = model_with(tmp_path / "base", templates, **options)
    run, _ = make_run(tmp_path, model={"config": None, "source": str(base)}, tokenizer=str(base))
    files = {name: one for name, one in read_tokenizer_files(str(base)).items() if name != TEMPLATES_FILE}
    digest = files_digest(files) if is_stored else run.tokenizer_digest
    run = dataclasses.replace(run, tokenizer_digest=digest, access=AccessConfig(owner=OWNER.peer_id))
    (store := RunStore.of(tmp_path / "owner", run.run_id)).folder.mkdir(parents=True)
    keep_model(run, tmp_path / "owner", None, None)
    keep_owner_templates(run, store, None, OWNER)
    base.rename(tmp_path / "elsewhere")
    return run, store


def join(run, folder, *, base=None, remote=NO_REMOTE, **stores):
    """The friend's tokenizer for training, after she has asked the peers with these stores."""
    object_sources = {
        name: ModelObjectSource(run, dict, base=str(one.objects), store=one) for name, one in stores.items()
    }
    folder.mkdir(exist_ok=True)
    found = resolve_base_folder(run, store := RunStore(folder), None)
    receiver = ModelReceiver(run, Swarm(MODEL, **object_sources), store, say=print, remote=remote)
    asyncio.run(receiver.fetch_templates(base) if base else receiver.fetch(()))
    return training_tokenizer(run, rows=264, base=base or found)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("is_stored", "as_processor"), [(False, False), (True, False), (False, True)])
def test_all_templates_are_passed_on_from_friend_to_friend(tmp_path, is_stored, as_processor):
    run, owner = started(tmp_path, is_stored=is_stored, as_processor=as_processor)
    assert join(run, tmp_path / "bob", ada=owner).chat_template == BOTH
    assert join(run, tmp_path / "eve", bob=RunStore(tmp_path / "bob")).chat_template == BOTH


@pytest.mark.slow
@pytest.mark.parametrize("is_stored", [False, True])
def test_all_templates_pass_through_a_mailbox(tmp_path, is_stored):
    run, owner = started(tmp_path, is_stored=is_stored)
    [uploaded] = missing_uploads(type("Snapshot", (), {"files": {}}), run, owner)

    async def from_mailbox(paths, what):
        for name, path in paths.items():
            if source := uploaded.get(snapshot_name(name)):
                path.parent.mkdir(exist_ok=True)
                shutil.copy(source, path)

    assert join(run, tmp_path / "bob", remote=SimpleNamespace(collect_base=from_mailbox)).chat_template == BOTH


@pytest.mark.slow
def test_the_digest_of_a_new_run_covers_each_template(tmp_path):
    run, _ = started(tmp_path)
    folder = tmp_path / "elsewhere"
    assert has_tokenizer_of(run, str(folder))
    (folder / "additional_chat_templates" / "tool_use.jinja").write_text(CHATML)
    assert not has_tokenizer_of(run, str(folder))


@pytest.mark.slow
@pytest.mark.parametrize("has_own_base", [False, True])
def test_a_stored_run_trains_on_tools_only_with_the_templates_that_its_owner_has_signed(tmp_path, has_own_base):
    run, owner = started(tmp_path, is_stored=True)
    (tmp_path / "elsewhere" / "additional_chat_templates" / "tool_use.jinja").write_text("mine" + TOOL_USE)
    base = str(tmp_path / "elsewhere") if has_own_base else None
    shutil.copytree(owner.folder, (forger := RunStore(tmp_path / "forger")).folder)
    forged = owner_templates.sign_templates(run, {"tool_use": "forged"}, Keypair(b"1" * 32))
    owner_templates.owner_templates_file(run, forger).write_bytes(forged)
    tokenizer = join(run, tmp_path / "bob", base=base, eve=forger)
    assert tokenizer.chat_template == CHATML and ChatTemplate(tokenizer).write(CHAT)
    with pytest.raises(ConfigError, match="as its owner does"):
        ChatTemplate(tokenizer).write(CHAT | {"tools": TOOLS})
    tokenizer = join(run, tmp_path / "bob", base=base, ada=owner)
    assert tokenizer.chat_template == BOTH and ChatTemplate(tokenizer).write(CHAT | {"tools": TOOLS})


@pytest.mark.slow
def test_a_stored_run_keeps_the_default_template_that_it_has_trained_with(tmp_path):
    run, owner = started(tmp_path, is_stored=True, templates=CHATML, as_processor=True)
    assert join(run, tmp_path / "bob", ada=owner).chat_template is None
    (tmp_path / "elsewhere").rename(tmp_path / "base")
    assert load_tokenizer(run).chat_template is None


@pytest.mark.slow
def test_the_template_of_a_processor_is_found_in_a_folder_and_on_the_hub(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as hub:
        folder = model_with(hub.add("models", "ada/tiny"), CHATML, as_processor=True)
        with open_model(folder, device="cpu", say=print) as target:
            assert target.tokenizer.chat_template == CHATML
        run, _ = make_run(tmp_path, model={"config": None, "source": "ada/tiny"}, tokenizer="ada/tiny")
        assert load_tokenizer(run).chat_template == CHATML
    (folder / "chat_template.json").write_text("[")
    with pytest.raises(ConfigError, match="templates cannot be read"), open_model(folder, device="cpu", say=print):
        pass


@pytest.mark.slow
def test_a_loaded_model_has_the_template_of_its_processor_and_keeps_its_folder(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(base := model_with(tmp_path / "base", None))
    before = store_model(model, None, str(tmp_path / "home"))
    (base / "chat_template.json").write_text(json.dumps({"chat_template": CHATML}))
    assert store_model(model, None, str(tmp_path / "home")) == before
    assert open_tokenizer(str(before)).chat_template == CHATML
    tokenizer = AutoTokenizer.from_pretrained(base)
    shutil.rmtree(base)
    assert open_tokenizer(str(store_model(model, tokenizer, str(tmp_path / "other")))).chat_template is None


@pytest.mark.slow
def test_an_export_and_its_gguf_file_have_each_template_and_show_labels(tmp_path):
    tokenizer = letter_tokenizer(BOTH)
    tokenizer.add_tokens(["<|spam|>"], special_tokens=True)
    home, out = chat_home(tmp_path, tokenizer=tokenizer, source={"system_prompt": "Say <|spam|>."}), tmp_path / "out"
    assert export.main([str(out), "--gguf", str(tmp_path / "a.gguf"), "--compare", "0", "--home", str(home)]) == 0
    exported = AutoTokenizer.from_pretrained(out)
    text = exported.apply_chat_template(CHAT["messages"], tools=TOOLS, tokenize=False)
    assert '"find"' in text and "Say <|spam|>." in text
    fields = gguf.GGUFReader(tmp_path / "a.gguf").fields
    assert fields["tokenizer.chat_template.tool_use"].contents() == templates_of(exported)["tool_use"]
    types = torch.tensor(fields["tokenizer.ggml.token_type"].contents())[exported.encode("<|spam|><|start|>")]
    assert types.tolist() == [gguf.TokenType.USER_DEFINED, gguf.TokenType.CONTROL]
