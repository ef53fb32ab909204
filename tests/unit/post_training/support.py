"""A tiny model with adapters, and runs that train it on pairs or prompts."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

from swarm.config import LoraConfig, ModelConfig, PhaseConfig, RunConfig, SourceConfig, TrainConfig
from swarm.config.objectives import OBJECTIVE_SPECS
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.train.held_model import HeldModel, build_held_model

END = 256
LLAMA = {
    "model_type": "llama",
    "num_hidden_layers": 3,
    "hidden_size": 16,
    "intermediate_size": 32,
    "vocab_size": 257,
    "num_attention_heads": 2,
    "max_position_embeddings": 256,
    "initializer_range": 0.3,
    "attention_dropout": 0.0,
    "bos_token_id": END,
    "eos_token_id": END,
}
RANK, ALPHA = 2, 4.0


def run_of(objective: str, *, file: object = "rows.jsonl", model: dict[str, Any] = LLAMA, **phase: Any) -> RunConfig:
    return RunConfig(
        name="test",
        fragments=3,
        model=ModelConfig(config=model, lora=LoraConfig(RANK, ALPHA, base="fp32")),
        sources={"rows": SourceConfig(OBJECTIVE_SPECS[objective].row_format, files=[str(file)], held_out_percent=20)},
        phases=[PhaseConfig(objective=objective, **phase)],
        train=TrainConfig(sequence_length=64, batch_sequences=4, clip_norm=0.0, ramp_steps=1, weight_decay=0.0),
    )


def trained_model(run: RunConfig, part: tuple[int, int] | None = None) -> HeldModel:
    """With adapters that are not zero, so that the model differs from its reference."""
    held = build_held_model(run, part=part)
    for name, parameter in held.model.named_parameters():
        if "lora_b" in name:
            generator = torch.Generator().manual_seed(sum(name.encode()))
            parameter.data = 0.05 * torch.randn(parameter.shape, generator=generator)
    return held


def gradients_of(held: HeldModel) -> dict[str, torch.Tensor]:
    return {name: p.grad.clone() for name, p in held.model.named_parameters() if p.grad is not None}


def write_rows(file: Path, rows: Iterable[dict[str, Any]]) -> Path:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def save_model(folder: Path, *, positions: int = 64) -> Path:
    """A folder that `--model` takes."""
    torch.manual_seed(3)
    config = {**LLAMA, "hidden_size": 32, "num_hidden_layers": 2, "initializer_range": 0.02}
    model = LlamaForCausalLM(LlamaConfig(**{**config, "max_position_embeddings": positions}))
    model.lm_head.weight.data *= 10  # it stays frozen, and as it is drawn it cannot make any token likely
    model.save_pretrained(folder)
    byte_tokenizer().save_pretrained(folder)
    return folder
