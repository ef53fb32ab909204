"""What the starter writes into a new run's config, and which runs stay as they are."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.config import DataConfig, ModelConfig, PeerConfig, RunConfig, canonical_json, run_from_json
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.launch.model_details import planned_run
from swarm.launch.run_choice import choose_run, complete_run, draft_run
from swarm.model.architecture import architecture
from swarm.model.model_builder import embed_local_config
from swarm.network.wire.keys import Keypair
from swarm.train.held_model import build_held_model

SIZES = {
    "num_hidden_layers": 2,
    "hidden_size": 16,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 8,
    "intermediate_size": 16,
    "vocab_size": 264,
}
GLM = {
    **SIZES,
    "model_type": "glm4_moe",
    "moe_intermediate_size": 8,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "n_group": 1,
    "topk_group": 1,
    "first_k_dense_replace": 0,
}
BIAS = "model.layers.1.mlp.gate.e_score_correction_bias"
TEMPLATE = "{% for m in messages %}<open>{{ m.role }}{{ m.content }}<close>{% endfor %}"
OPEN, CLOSE, RESERVED, WORD = range(257, 261)
PEER_ID = Keypair(bytes(32)).peer_id


def write_run(
    folder: Path,
    config: dict[str, Any],
    *,
    lora: Any = None,
    change: Any = lambda tensors: None,
    dtype: torch.dtype = torch.float32,
    **more: Any,
) -> Path:
    torch.manual_seed(0)
    model: Any = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config))
    change(model.state_dict())
    model.to(dtype).save_pretrained(folder / "base")
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(["<open>", "<close>", "<reserved>", "zebra"])
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder / "base")
    (folder / "chats.jsonl").write_text(json.dumps({"question": "Which animal?", "answer": "A zebra"}))
    (folder / "run.yaml").write_text(
        yaml.safe_dump(
            {
                "name": "tiny",
                "model": {"source": str(folder / "base"), "lora": lora},
                "tokenizer": str(folder / "base"),
                "fragments": 2,
                "sources": {"chats": {"format": "chat", "files": [str(folder / "chats.jsonl")]}},
                **more,
            }
        )
    )
    return folder / "run.yaml"


def start(file: Path) -> tuple[RunConfig, list[Any]]:
    events: list[Any] = []
    with Home.open(file.parent / "home") as home:
        config = PeerConfig(new_swarm=True, run=str(file))
        run = choose_run(config, home, torch.device("cpu"), peer_id=PEER_ID, emit=events.append).run
        assert run is not None
        save_run(run, home)
    return run, events


def with_bias(tensors: dict[str, torch.Tensor]) -> None:
    tensors[BIAS].copy_(torch.tensor([0.5, -0.25, 0.125, 1.0]))


@pytest.mark.slow
def test_buffers_and_dtype_of_a_folder_are_there_without_it(tmp_path: Path) -> None:
    run, _ = start(write_run(tmp_path, GLM, change=with_bias, dtype=torch.bfloat16))
    assert run.model.config is not None and run.model.config["dtype"] == "bfloat16"
    received = tmp_path / "home" / "runs" / run.run_id / "objects"
    held = build_held_model(run, part=(1, 2), weights_from=str(received))
    assert held.model.get_buffer(BIAS).tolist() == [0.5, -0.25, 0.125, 1.0]
    with pytest.raises(ConfigError, match="does not have the buffers"):
        build_held_model(run)


@pytest.mark.nightly
def test_a_stored_run_without_details_goes_on_and_a_new_one_gets_them(tmp_path: Path) -> None:
    file = write_run(tmp_path, GLM, lora={"rank": 4})
    plain = complete_run(draft_run(str(file)))[0]
    with Home.open(tmp_path / "home") as home:
        save_run(plain, home)
    assert start(file)[0].run_id == plain.run_id
    file.write_text(file.read_text() + "seed: 1\n")
    new = start(file)[0]
    assert new.model.lora is not None and new.model.lora.expert_rank == 2 and new.extras_digest
    assert start(file)[0].run_id == new.run_id


GRANITE = {**SIZES, "model_type": "granite", "embedding_multiplier": 12.0}


def test_a_granite_is_cut(tmp_path: Path) -> None:
    file = write_run(tmp_path, GRANITE)
    run = start(file)[0]
    assert run.fragments == planned_run(draft_run(str(file)).run, file, len).fragments == 2


def equal_head_rows(tensors: dict[str, torch.Tensor]) -> None:
    tensors["lm_head.weight"][CLOSE:] = tensors["lm_head.weight"][-1] + 1e-4 * torch.randn(6, 16)


def vanished_embedding_row(tensors: dict[str, torch.Tensor]) -> None:
    tensors["model.embed_tokens.weight"][OPEN] *= 1e-3


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "tokens"),
    [
        (equal_head_rows, [CLOSE, WORD]),
        (vanished_embedding_row, [OPEN]),
        (lambda tensors: None, None),
    ],
)
def test_untrained_tokens_that_the_run_uses_get_rows(tmp_path: Path, change: Any, tokens: list[int] | None) -> None:
    run, events = start(write_run(tmp_path, {**SIZES, "model_type": "llama"}, lora={"rank": 2}, change=change))
    assert run.model.lora is not None and run.model.lora.tokens == tokens and not run.extras_digest
    assert any("has never learnt <" in event.text for event in events) == bool(tokens)


@pytest.mark.parametrize("infinity", ["Infinity", '{"__float__": "Infinity"}'])
def test_a_folder_whose_config_has_infinity_can_be_published(tmp_path: Path, infinity: str) -> None:
    (tmp_path / "config.json").write_text(f'{{"model_type": "mamba2", "time_step_limit": [0.0, {infinity}]}}')
    run = embed_local_config(RunConfig(name="a", model=ModelConfig(source=str(tmp_path)), data=DataConfig(stdlib=True)))
    assert list(architecture(run_from_json(canonical_json(run))).time_step_limit) == [0.0, float("inf")]
