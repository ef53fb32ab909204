"""A frozen base is loaded in portions, has the released digests, and comes from the cache at the next start."""

import dataclasses
import math
import os
import shutil

import families
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig
from swarm.errors import ConfigError
from swarm.model.base import tables
from swarm.model.support.extras import persistent_buffers
from swarm.model.tensors import named_tensors
from swarm.store import garbage
from swarm.train import base_cache, base_loader
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import build_held_model
from tests.seeds import slow

CONFIG = {
    "model_type": "llama",
    "num_hidden_layers": 3,
    "hidden_size": 16,
    "num_attention_heads": 2,
    "intermediate_size": 24,
    "vocab_size": 260,
    "tie_word_embeddings": True,
}
RELEASED_DIGESTS = {
    ("nf4", "bfloat16"): ["9d82da36e6b6590f3878e55aff3b5133", "76a2b65aa5a48b2bc2c4e2b712d3fd45"],
    ("nf4", "float32"): ["902c120fe1661f63badd89882edcba4b", "81e703e485dc7f54cc020cd5d3cbf9ff"],
    ("bf16", "float16"): ["0bbd66e31ec7139406dfc5b1c31eddfb", "6754f6b630de2809985a4cd53880a628"],
    ("fp32", "bfloat16"): ["61ae8cc48e227556bc6a5c366ba8c31d", "867128ad75a97413f0875812612fc97b"],
}
"""of `write_model`, as commit 866728e computes them"""


def write_model(folder, dtype=torch.bfloat16, step=37):
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**CONFIG))
    for name, parameter in model.named_parameters():
        values = (torch.arange(parameter.numel()) * step + len(name)) % 1009
        parameter.data = ((values - 504) / 4001).view(parameter.shape).to(dtype)
    model.save_pretrained(folder)
    return str(folder)


def lora_run(base="nf4"):
    model = ModelConfig(config={**CONFIG, "tie_word_embeddings": False}, lora=LoraConfig(rank=2, base=base))
    return RunConfig(name="test", model=model, data=DataConfig(stdlib=True), fragments=2)


def published(held):
    return dataclasses.replace(lora_run(), base_digests=list(held.base_digests.values()))


def assert_same(found, wanted):
    assert found.base_digests == wanted.base_digests
    assert [state.digest for state in found.states.values()] == [state.digest for state in wanted.states.values()]
    torch.testing.assert_close(dict(named_tensors(found.model)), dict(named_tensors(wanted.model)), rtol=0, atol=0)


@pytest.fixture(autouse=True)
def as_if_large(monkeypatch):
    monkeypatch.setattr(base_loader, "MIN_CACHED_WEIGHTS", 0)
    monkeypatch.setattr(base_cache, "DISK_RESERVE_BYTES", 0)
    monkeypatch.setattr(tables, "COMPACT_TABLE_VALUES", 0)


@pytest.fixture
def folder(tmp_path):
    return write_model(tmp_path / "model")


@pytest.fixture
def said():
    return []


@pytest.fixture
def start(tmp_path, folder, said):
    """Builds the model as a start of a peer does, and notes in `start.read` which blocks came from the source."""

    def start(run=None, *, writable=True, part=None):
        start.read, build = [], base_loader.build_stage
        cache = BaseCache(tmp_path / "home", writable=writable, say=said.append)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(base_loader, "build_stage", lambda *a, **k: start.read.append(a[1]) or build(*a, **k))
            return build_held_model(run or lora_run(), part=part, weights_from=folder, cache=cache)

    start.folder = tmp_path / "home" / "cache" / "bases"
    return start


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("base", "dtype"),
    [
        ("nf4", "bfloat16"),
        slow("nf4", "float32"),
        ("bf16", "float16"),
        ("fp32", "bfloat16"),
    ],
)
def test_digests_are_those_of_the_release(base, dtype, tmp_path):
    held = build_held_model(lora_run(base), weights_from=write_model(tmp_path, getattr(torch, dtype)))
    assert list(held.base_digests.values()) == RELEASED_DIGESTS[base, dtype]


def test_large_blocks_are_read_one_by_one(start, monkeypatch):
    together = start(writable=False)
    assert start.read == [(0, 3)]
    monkeypatch.setattr(base_loader, "SOURCE_VALUES_AT_ONCE", 1)
    assert_same(start(), together)
    assert start.read == [(0, 1), (1, 2), (2, 3)]


def test_the_next_start_needs_no_source_and_holds_a_tied_table_once(start, folder, said):
    first = start()
    again = start()
    assert not start.read, "the same command finds the cache before it knows the digests"
    shutil.rmtree(folder)
    for held in (first, again, start(published(first))):
        assert_same(held, first)
        embedding, lm_head = held.model.model.embed_tokens.weight, held.model.lm_head.weight
        assert lm_head.data_ptr() == embedding.data_ptr() and lm_head.dtype == torch.bfloat16
    assert not said


def test_a_changed_folder_is_read_again(start, folder):
    first = start()
    write_model(folder, step=41)
    assert start().base_digests != first.base_digests and start.read


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "damage",
    [
        lambda content: content[:-1] + bytes([content[-1] ^ 1]),
        lambda content: content[: len(content) // 2],
        slow(lambda content: b""),
        slow(lambda content: content.replace(b"layers", b"layerz")),
    ],
)
def test_a_damaged_file_is_named_and_replaced(start, said, damage):
    first = start()
    [file] = start.folder.glob(f"{first.base_digests[0]}-*")
    content = file.read_bytes()
    file.write_bytes(damage(content))
    assert_same(start(published(first)), first)
    assert start.read == [first.fragments[0].blocks] and file.read_bytes() == content
    assert len(said) == 1 and f"{file} is damaged" in said[0]


def test_another_base_is_not_cached(start):
    with pytest.raises(ConfigError, match="frozen base of fragment 0 does not match"):
        start(dataclasses.replace(lora_run(), base_digests=["0" * 32] * 2))
    assert not start.folder.exists()


def test_a_reader_writes_nothing(start):
    start(writable=False)
    assert not start.folder.exists()


def test_leftovers_and_the_oldest_other_bases_make_room(start, monkeypatch):
    run = published(start(writable=False))
    start(run, part=(0, 1))
    [own] = start.folder.iterdir()
    os.utime(own, (0, 0))
    for age, name in enumerate(["new-a.safetensors", "old-a.safetensors", ".killed.safetensors.x.tmp"]):
        (start.folder / name).write_bytes(bytes(100))
        os.utime(start.folder / name, (0, 100 - age))
    monkeypatch.setattr(garbage, "OTHER_BASES_BYTES", 150)
    start(run, part=(1, 2))
    assert {file.name.partition("-")[0] for file in start.folder.iterdir()} == {*run.base_digests, "new"}


def test_a_disk_that_is_nearly_full_costs_only_the_cache(start, said, monkeypatch):
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 10)
    assert math.isfinite(start().model(input_ids=torch.tensor([[1]])).logits.sum().item())
    assert len(said) == 1 and "quantises it again" in said[0] and not list(start.folder.iterdir())


@pytest.mark.slow
def test_a_cached_base_gets_the_buffers_of_its_checkpoint(tmp_path):
    model = families.make("glm4_moe")
    for buffer in persistent_buffers(model).values():
        buffer.uniform_(-0.5, 0.5)
    model.save_pretrained(tmp_path / "model")
    run = dataclasses.replace(lora_run(), model=ModelConfig(source=str(tmp_path / "model"), lora=LoraConfig(rank=2)))
    first, again = (build_held_model(run, cache=BaseCache(tmp_path)) for _ in range(2))
    assert persistent_buffers(model) and len(list(tmp_path.glob("cache/bases/*"))) == 2
    torch.testing.assert_close(persistent_buffers(again.model), persistent_buffers(model))
    assert_same(again, first)
