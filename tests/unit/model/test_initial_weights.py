"""Weights that are loaded and exported in slices have the bits of those that the library handles whole."""

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.config import run_from_dict
from swarm.errors import ConfigError
from swarm.export.plain_weights import PlainWeights
from swarm.model.compute import split_bf16
from swarm.model.model_builder import build_model
from swarm.model.skeleton import skeleton_from_config
from swarm.model.weights import drawn_tensor, initial_weights, weight_slices
from swarm.model.weights.initial_weights import open_initial_weights
from swarm.model.weights.new_rows import with_new_rows
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, locate_tensors
from swarm.train.held_model import build_held_model
from swarm.train.state_weights import state_reader

SIZES = {"hidden_size": 24, "num_attention_heads": 2, "num_hidden_layers": 2, "intermediate_size": 40}
SIZES |= {"vocab_size": 257, "pad_token_id": 41, "bos_token_id": 1, "eos_token_id": 2, "num_key_value_heads": 2}
SLICED = {
    "llama": {"tie_word_embeddings": True},
    "gptj": {"rotary_dim": 4},
    "gpt2": {},  # a block draws its projections again
    "gpt_neox": {},  # the head has another name in the files
    "mixtral": {"num_local_experts": 2},  # two tensors share a seed, and are stored by expert
}


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(initial_weights, "SMALL_MODEL_VALUES", 0)
    monkeypatch.setattr(drawn_tensor, "DRAWN_VALUES", 80)  # leaves 8 values of the embedding, fewer than a group
    monkeypatch.setattr(weight_slices, "SLICE_VALUES", 1000)  # ends within the padding row


def run_of(family):
    config = {"model_type": family, **SIZES, **SLICED.get(family, {})}
    return run_from_dict(
        {"name": "a", "model": {"config": config}, "data": {"stdlib": True}, "fragments": 2}, origin=""
    )


def save(run, folder):
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**run.model.config)).bfloat16()
    model.save_pretrained(folder, max_shard_size="20kB")
    return model


def assert_same(held, model):
    for index, layout in held.layouts.items():
        assert held.states[index].read_weights(0, layout.numel).equal(layout.flatten(dict(model.named_parameters())))
    assert all(buffer.equal(model.get_buffer(name)) for name, buffer in held.model.named_buffers())


@pytest.mark.slow_repeats
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("family", SLICED)
def test_slices_equal_the_whole_model(family, is_stored, tmp_path):
    run = run_of(family)
    folder = str(tmp_path) if is_stored else None
    if is_stored:
        save(run, folder)
    skeleton = open_initial_weights(run, weights_from=folder).stage.model
    assert all(one.is_meta for one in skeleton.parameters() if one.ndim > 1)
    model = build_model(run, weights_from=folder)
    held = build_held_model(run, weights_from=folder, splits_weights=True)
    assert_same(held, model)
    assert_same(build_held_model(run, part=(1, 2), weights_from=folder), model)
    split_bf16.split_parameters(model.parameters())
    for found, wanted in zip(held.model.parameters(), model.parameters(), strict=True):
        assert found.dtype == torch.bfloat16 and found.equal(wanted) and found.rest.equal(wanted.rest)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("family", ["modernbert-decoder", "mamba", "openai-gpt"])
def test_an_initialization_that_cannot_be_replayed_keeps_its_values(family):
    assert_same(build_held_model(run_of(family), splits_weights=True), build_model(run_of(family)))


def test_a_folder_without_safetensors_still_loads(tmp_path):
    run = run_of("gptj")
    torch.save(save(run, tmp_path).state_dict(), tmp_path / "pytorch_model.bin")
    for file in tmp_path.glob("*.safetensors*"):
        file.unlink()
    assert_same(build_held_model(run, weights_from=str(tmp_path)), build_model(run, weights_from=str(tmp_path)))


def test_a_file_that_is_truncated_while_it_is_read_is_refused(tmp_path):
    save(run_of("llama"), tmp_path)
    initial = open_initial_weights(run_of("llama"), weights_from=str(tmp_path))
    for file in tmp_path.glob("*.safetensors"):
        file.write_bytes(b"")
    with pytest.raises(ConfigError, match="cannot load the weights"):
        initial.read("lm_head.weight", 0, 10)


def test_a_table_gets_its_new_rows_without_being_loaded(tmp_path):
    run = run_of("llama")
    wanted = with_new_rows(save(run, tmp_path).lm_head.weight.detach().float(), 63).flatten()
    grown = skeleton_from_config(AutoConfig.for_model(**{**run.model.config, "vocab_size": 320}))
    checkpoint = SafetensorsCheckpoint(str(tmp_path), new_rows=63)
    (table,) = locate_tensors(checkpoint, grown.model, ["lm_head.weight"], tied=grown.tied)[0].values()
    assert torch.cat([table.read(start, start + 768) for start in range(0, len(wanted), 768)]).equal(wanted)


def test_given_states_need_no_initial_weights(tmp_path):
    run = run_of("llama")
    save(run, tmp_path)
    first = build_held_model(run, weights_from=str(tmp_path))
    for file in tmp_path.glob("*.safetensors*"):
        file.unlink()
    again = build_held_model(run, weights_from=str(tmp_path), states=[*first.states.values()])
    torch.testing.assert_close(again.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", SLICED)
def test_an_export_in_slices_has_the_same_files(family, tmp_path):
    run = run_of(family)
    held = build_held_model(run)
    skeleton = open_initial_weights(run, readable=False).stage.model
    sliced = PlainWeights.in_slices(skeleton, state_reader(held.layouts, held.states.values()))
    files = []
    for weights in sliced, PlainWeights.of(held.model):
        folder = tmp_path / str(len(files))
        folder.mkdir()
        weights.write(folder, dtype=torch.bfloat16, max_shard_bytes=20_000)
        files.append({file.name: file.read_bytes() for file in folder.iterdir()})
    assert files[0] == files[1]
