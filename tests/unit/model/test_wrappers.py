"""A run trains the language model of a multimodal checkpoint, and its export has the towers again."""

import json

import pytest
import torch
from peft import PeftModel
from published_configs import PUBLISHED, VOCABULARY, write_checkpoint
from published_trials import load_plain
from safetensors.torch import load_file, save_file

from swarm.config import LoraConfig
from swarm.errors import ConfigError
from swarm.export.run_export import export_adapter, export_run
from swarm.inference.opened_model import load_export
from swarm.model import architecture
from swarm.model.model_builder import build_model
from swarm.model.objectives.sampling import cache_values
from tests.unit.model.published_support import logits, run_of, shallow_checkpoint, trained

NEW_IDS = torch.tensor([[5, VOCABULARY, 9, VOCABULARY + 2]])


@pytest.fixture(scope="module")
def gemma_3(tmp_path_factory):
    return shallow_checkpoint("gemma-3-4b", tmp_path_factory.mktemp("gemma"))


def has_towers(held):
    return any("vision" in tensor.name for fragment in held.all_fragments for tensor in fragment.tensors)


@pytest.mark.slow
@pytest.mark.parametrize("towers", ["trained", "extras"])
def test_towers_are_exported_whether_or_not_they_are_in_the_fragments(gemma_3, tmp_path, towers):
    found = trained(run_of(gemma_3, towers=towers), gemma_3)
    assert has_towers(found.held) == (towers == "trained")
    export_run(found, tmp_path / "out")
    before, after = (load_file(folder / "model.safetensors") for folder in (gemma_3, tmp_path / "out"))
    assert after.keys() == {*before, "language_model.lm_head.weight"}
    torch.testing.assert_close(logits(load_plain(tmp_path / "out")), logits(found.held.model))
    config = json.loads((tmp_path / "out/config.json").read_text())
    assert [(part["tie_word_embeddings"], part["use_cache"]) for part in (config, config["text_config"])] == [
        (False, True)
    ] * 2


@pytest.mark.slow
def test_a_wrapper_without_a_causal_class_is_read_in_both_layouts_and_opens(tmp_path):
    base = shallow_checkpoint("ministral-3-3b", tmp_path)
    run, wanted = run_of(base), logits(load_plain(base))
    export_run(trained(run, base), tmp_path / "out")
    assert load_export(tmp_path / "out")[0].config.model_type == "mistral3"
    assert "model = AutoModelForMultimodalLM." in (tmp_path / "out/README.md").read_text()
    tensors = load_file(base / "model.safetensors")
    newer = {key.replace("language_model.model.", "model.language_model."): one.clone() for key, one in tensors.items()}
    save_file(newer, base / "model.safetensors")
    torch.testing.assert_close(logits(build_model(run, weights_from=str(base))), wanted)


@pytest.mark.slow
@pytest.mark.parametrize("lora", [None, LoraConfig(rank=2, base="fp32")])
def test_every_table_of_tokens_grows(tmp_path, lora):
    base = shallow_checkpoint("gemma-4-e2b", tmp_path)
    found = trained(run_of(base, new_rows=3, lora=lora), base)
    wanted = logits(found.held.model, NEW_IDS)
    export_run(found, tmp_path / "out")
    torch.testing.assert_close(logits(load_plain(tmp_path / "out"), NEW_IDS), wanted, atol=1e-4, rtol=0)
    if lora is not None:
        export_adapter(found, tmp_path / "adapter")
        plain = load_plain(base)
        plain.resize_token_embeddings(VOCABULARY + 3, mean_resizing=False)
        adapted = PeftModel.from_pretrained(plain, tmp_path / "adapter")
        torch.testing.assert_close(logits(adapted, NEW_IDS), wanted, atol=1e-4, rtol=0)


def test_a_wrapper_that_changes_the_logits_is_refused(tmp_path):
    text = PUBLISHED["smollm3-3b"] | {"model_type": "cohere2", "num_hidden_layers": 2, "logit_scale": 0.25}
    tower = PUBLISHED["gemma-3-4b"]["vision_config"]
    values = {"model_type": "cohere2_vision", "text_config": text, "vision_config": tower}
    with pytest.raises(ConfigError, match="other logits"):  # the wrapper does not apply the scale
        run_of(write_checkpoint(values | {"alignment_intermediate_size": 8}, tmp_path))


@pytest.mark.slow
def test_a_model_with_other_shapes_than_its_skeleton_is_refused(tmp_path, monkeypatch):
    base = shallow_checkpoint("gemma-4-e2b", tmp_path)
    run = run_of(base, towers="trained", new_rows=3)
    monkeypatch.setattr(architecture, "VOCABULARY_KEYS", ["vocab_size"])
    with pytest.raises(ConfigError, match=r"per_layer\.weight differs"):
        build_model(run, weights_from=str(base))


@pytest.mark.parametrize(
    ("name", "values"), [("gemma-4-e2b", 28 * 256 + 7 * 512), ("gemma-4-26b-a4b", 25 * 8 * 256 + 5 * 2 * 512)]
)
def test_the_cache_is_the_sum_of_layers_that_differ(name, values):
    assert cache_values(architecture.from_values(json.loads(json.dumps(PUBLISHED[name])))) == 2 * values
