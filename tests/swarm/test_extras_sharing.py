"""A friend without the starter's folder trains and exports the whole model: buffers, towers and processor files."""

import json
import shutil

import families
import pytest
import torch
from family_trials import stored_tensors

from swarm.cli import export
from swarm.errors import ConfigError
from swarm.events import Check
from swarm.model.support.extras import persistent_buffers
from swarm.store import chunks, pull, server
from tests.swarm.support import peers_in_process, write_run

pytestmark = pytest.mark.slow


@pytest.fixture
def make(monkeypatch):
    for module in chunks, pull, server:  # so that tensors and files have several chunks
        monkeypatch.setattr(module, "CHUNK_BYTES", 1024)
    with peers_in_process() as make:
        yield make


def start(make, folder, name, lora=None):
    model = families.make_checkpoint(name, vocab_size=264, max_position_embeddings=512)
    for buffer in persistent_buffers(model).values():
        buffer.uniform_(-0.5, 0.5)
    model.save_pretrained(folder / "model")
    (folder / "model" / "preprocessor_config.json").write_text(json.dumps({"do_resize": True}))
    run = write_run(folder, model={"config": None, "source": str(folder / "model"), "lora": lora})
    first = make(folder / "first", new_swarm=True, run=str(run))
    first.join()
    first.participant.start_averaging()
    return first


@pytest.mark.nightly
@pytest.mark.parametrize(("name", "lora"), [("glm4_moe", None), ("qwen3_5", {"rank": 2, "base": "fp32"})])
def test_the_export_of_a_friend_has_every_tensor_of_the_folder(make, folder, name, lora):
    first = start(make, folder, name, lora)
    wanted = stored_tensors(folder / "model")
    shutil.rmtree(folder / "model")
    friend = make(folder / "friend", initial_peers=first.maddrs)
    friend.join()
    friend.participant.start_averaging()
    friend.participant.write_checkpoint()
    first.close()
    for source in (["--home", str(folder / "friend")], ["--initial-peers", *friend.maddrs]):
        assert export.main([str(folder / "out"), *source]) == 0
        found = stored_tensors(folder / "out")
        assert found.keys() == wanted.keys() and all(torch.equal(found[key], wanted[key]) for key in wanted)
        assert (folder / "out" / "preprocessor_config.json").exists() == (name == "qwen3_5")


def test_other_extras_are_not_kept(make, folder):
    first = start(make, folder, "glm4_moe")
    (file,) = (folder / "first").rglob("extras-*")
    file.write_bytes(file.read_bytes()[:-4] + bytes(4))
    friend = make(folder / "friend", initial_peers=first.maddrs)
    with pytest.raises(ConfigError, match="does not have the buffers"):
        friend.join()
    assert any("does not match" in event.text for event in friend.events if isinstance(event, Check))
    assert not list((folder / "friend").rglob("extras-*"))
