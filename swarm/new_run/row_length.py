"""How long the rows of a new run may be, for a given model and memory."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from swarm.config import RunConfig
from swarm.forecast.needs import MachineMemory, fewest_machines
from swarm.model.architecture import max_positions
from swarm.train.holding.planner import planner_of

USUAL_LIMIT, HIGHEST_LIMIT = 1024, 32_768
"""Rows exceed the usual limit only for examples that need it, since attention gets slower with the length"""
CACHE_VALUE_BYTES = 4


def row_limit(run: RunConfig, config: Any, needed: float, *, memory_bytes: int, sampled_at_once: int = 0) -> int:
    """The usual limit, doubled until a row has `needed` tokens, as far as the model allows and one peer can train all
    of it in `memory_bytes`. `sampled_at_once`: answers whose key-value cache takes memory as well."""
    highest = min(max_positions(config) or HIGHEST_LIMIT, HIGHEST_LIMIT)
    limit = min(USUAL_LIMIT, highest)
    while limit < min(needed, highest):
        longer = min(2 * limit, highest)
        if not _fits(run, longer, memory_bytes - sampled_at_once * longer * _cache_bytes(config.get_text_config())):
            break
        limit = longer
    return limit


def _fits(run: RunConfig, length: int, memory_bytes: int) -> bool:
    if memory_bytes <= 0:
        return False
    run = replace(run, train=replace(run.train, sequence_length=length, batch_sequences=1))
    on_gpu = torch.cuda.is_available()
    machine = MachineMemory("", 2**60, memory_bytes) if on_gpu else MachineMemory("", memory_bytes)
    planner = planner_of(run, on_gpu=on_gpu, main_bytes=machine.main_bytes, gpu_bytes=machine.gpu_bytes)
    needed = fewest_machines(planner, machine)
    return len(needed.holding_plans) == 1 and not needed.too_large


def _cache_bytes(text: Any) -> int:
    """Keys and values of one token."""
    heads = getattr(text, "num_attention_heads", 1)
    head_size = getattr(text, "head_dim", None) or text.hidden_size // heads
    values = 2 * text.num_hidden_layers * (getattr(text, "num_key_value_heads", None) or heads) * head_size
    return int(values * CACHE_VALUE_BYTES)
