"""A pretrained model gets the rows, the positions and the config that its run needs, and its export keeps them."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import yaml
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from swarm.cli import plan
from swarm.config import PeerConfig, canonical_json, run_from_json
from swarm.data.files.local_files import LocalFiles
from swarm.data.text.tokenizer import byte_tokenizer, trained_tokenizer
from swarm.errors import ConfigError
from swarm.export.run_export import export_adapter, export_run
from swarm.inference.global_weights import GlobalWeights
from swarm.inference.opened_model import open_model
from swarm.launch.from_model import run_from_model
from swarm.launch.model_details import run_to_start
from swarm.launch.run_choice import complete_run, draft_run
from swarm.launch.trained_tokens import MAX_TOKEN_RANGES, covering_ranges
from swarm.model.architecture import architecture
from swarm.model.model_builder import build_model
from swarm.model.stage_builder import build_stage
from tests.hub_support import small_hub
from tests.unit.inference.support import GPTJ, TEXT, moved

LLAMA = {
    "model_type": "llama",
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": 128,
    "rope_theta": 500.0,
    "tie_word_embeddings": True,
}
SIGNS = [chr(0x4E00 + number) for number in range(300)]
LORA = {"lora": {"rank": 2, "base": "fp32"}}
UL2 = [{"objective": "ul2"}]


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text(f"{TEXT}<think>\n" * 200)


def save_base(config=LLAMA, *, folder="base", added=(), special=False, dtype=torch.float32):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config | {"vocab_size": 257}), dtype=dtype)
    if model.lm_head.bias is not None:
        model.lm_head.bias.data.uniform_(1, 2)
    model.save_pretrained(folder)
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(list(added), special_tokens=special)
    tokenizer.save_pretrained(folder)
    return model


def save_larger_tokenizer(folder, *, swaps=False):
    byte_tokenizer().save_pretrained(folder)
    file = Path(folder, "tokenizer.json")
    core = json.loads(file.read_bytes())
    core["model"]["vocab"] |= {f"word{token}": token for token in range(257, 600)} | (
        {"a": 98, "b": 97} if swaps else {}
    )
    file.write_text(json.dumps(core))


def start(model=None, emit=lambda event: None, **keys):
    document = {"name": "grown", "tokenizer": "./base", "fragments": 2, "data": {"files": ["text.txt"]}}
    Path("run.yaml").write_text(yaml.safe_dump(document | keys | {"model": {"source": "./base", **(model or {})}}))
    draft = draft_run("run.yaml", emit=emit)
    run = run_to_start(draft.run, Path("run.yaml"), folder=draft.weights_from, files=LocalFiles(), emit=emit)
    return replace(draft, run=run_from_json(canonical_json(run)))


def export(draft):
    run, held = complete_run(draft)
    found = GlobalWeights(
        run, held, [moved(state, tokens=100) for state in held.states.values()], base=draft.base_folder
    )
    export_run(found, Path("export"))
    return found


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("config", "dtype"), [(LLAMA, torch.bfloat16), (GPTJ, torch.float32)])
def test_sentinels_get_distinct_rows_that_all_loaders_agree_on(config, dtype):
    base = save_base(config, dtype=dtype)
    draft = start(phases=UL2)
    whole = build_model(draft.run, weights_from="./base")
    assert len(whole.lm_head.weight.unique(dim=0)) == 384 and torch.equal(
        whole.lm_head.weight[:257], base.lm_head.weight
    )
    stages = [build_stage(draft.run, blocks, weights_from="./base") for blocks in ((0, 1), (1, 2))]
    for stage in (*stages, complete_run(draft)[1].stage):
        assert all(torch.equal(tensor, whole.get_parameter(name)) for name, tensor in stage.held())
    export(draft)
    assert AutoTokenizer.from_pretrained("export").convert_tokens_to_ids("[S2S]") == 257
    assert start({"source": "./export"}, tokenizer="./export", phases=UL2).run.model.new_rows == 0


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("config", [LLAMA, GPTJ])
def test_lora_trains_every_new_row_and_both_exports_agree(config):
    save_base(config, added=SIGNS)
    found = export(start(LORA))
    assert found.run.model.lora.token_ranges == [(257, 557)]
    export_adapter(found, Path("adapter"))
    assert "num_embeddings + 300" in Path("adapter/README.md").read_text(encoding="utf-8")
    logits = []
    for folder, base in (("export", None), ("adapter", "base")):
        with open_model(Path(folder), base=base, device="cpu", say=print) as opened:
            assert opened.tokenizer.encode(SIGNS[-1]) == [556]
            logits.append(opened.model.next_logits([97, 556, 300]))
    logits.append(found.load().model(torch.tensor([[97, 556, 300]])).logits[0, -1])
    torch.testing.assert_close(logits[1:], logits[:2], atol=1e-4, rtol=0)


@pytest.mark.parametrize(("token", "rows"), [("<pad>", 0), ("<think>", 1)])
def test_special_token_gets_a_row_only_if_it_is_used(token, rows):
    save_base(added=[token], special=True)
    assert start().run.model.new_rows == rows


def test_larger_tokenizer_must_extend_that_of_the_model():
    save_base()
    save_larger_tokenizer("larger")
    assert start(tokenizer="./larger").run.model.new_rows == 343
    save_larger_tokenizer("other", swaps=True)
    with pytest.raises(ConfigError, match="smaller than the tokenizer"):
        start(tokenizer="./other")


def test_lora_finds_the_rows_of_a_resized_model():
    model = save_base()
    model.resize_token_embeddings(600)
    model.save_pretrained("base")
    save_larger_tokenizer("base")
    assert start(LORA).run.model.lora.token_ranges == [(257, 600)]


def test_scattered_tokens_fit_into_few_ranges():
    tokens = [*range(0, 2000, 2), 50_000]
    ranges = covering_ranges(tokens)
    covered = {token for pair in ranges for token in range(*pair)}
    assert len(ranges) == MAX_TOKEN_RANGES and covered >= set(tokens) and len(covered) < 2000


def test_a_run_without_new_rows_exports_the_tokenizer_of_its_training():
    save_base(added=SIGNS)
    draft = start()
    stored = export(replace(draft, run=replace(draft.run, model=replace(draft.run.model, new_rows=0)))).run
    with open_model(Path("base"), device="cpu", say=print) as opened:
        for tokenizer in (trained_tokenizer(stored), AutoTokenizer.from_pretrained("export"), opened.tokenizer):
            assert tokenizer.encode(SIGNS[0]) == list(SIGNS[0].encode())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "changes", "rotary"),
    [
        ("./base", {"rope_scaling": {"rope_type": "linear", "factor": 4.0}}, {"factor": 4, "rope_theta": 500}),
        ("ada/base", {"rope_theta": 9.0}, {"rope_theta": 9}),
    ],
)
def test_config_and_longer_context_reach_the_export(tmp_path, monkeypatch, source, changes, rotary):
    save_base()
    with small_hub(tmp_path, monkeypatch) as hub:
        save_base(folder=hub.folder / "models/ada/base/main")
        config = {"model_type": "llama", "vocab_size": 300, **changes}
        export(start({"source": source, "config": config}, train={"sequence_length": 512}))
    found = AutoModelForCausalLM.from_pretrained("export").config
    assert (found.max_position_embeddings, found.vocab_size) == (512, 300)
    assert found.rope_parameters.items() >= rotary.items()


def test_scaling_that_depends_on_the_length_is_kept_with_a_warning():
    save_base(LLAMA | {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}})
    events = []
    run = start(emit=events.append, train={"sequence_length": 512}).run
    assert architecture(run).max_position_embeddings == 128 and "will declare 128 positions" in events[0].text


def test_the_start_lists_what_a_run_file_changes_in_the_config_of_a_folder():
    save_base()
    events = []
    start({"config": {"model_type": "llama", "hidden_act": "gelu", "rope_theta": 9.0}}, events.append)
    assert events[0].text.endswith(": hidden_act silu -> gelu, rope_parameters.rope_theta 500.0 -> 9.0")
    events.clear()
    start({"config": {"model_type": "llama", "hidden_act": "silu"}}, events.append)
    assert not any("model.config" in event.text for event in events)


def test_config_of_another_model_is_refused(capsys):
    save_base()
    with pytest.raises(ConfigError, match="a gptj model, not llama"):
        start({"config": GPTJ})
    assert plan.main(["--run", "run.yaml", "--memory", "8GB"]) == 2 and "does not fit" in capsys.readouterr().err


@pytest.mark.slow
def test_set_changes_only_keys_that_fit_the_weights():
    save_base(GPTJ)
    config = PeerConfig(model="base", data="text.txt", set=["config.n_positions=256", "config.vocab_size=300"])
    found = architecture(run_from_model(config)[0])
    assert (found.n_positions, found.vocab_size) == (256, 300)
    for setting in ("config.hidden_size=8", "config.vocab_size=100", "config.n_layer=1"):
        with pytest.raises(ConfigError, match="does not fit the weights"):
            run_from_model(replace(config, set=[setting]))
