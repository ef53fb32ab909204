"""How long the rows of a new run may be, for a given model and memory."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import psutil

from swarm.config import RunConfig
from swarm.forecast.needs import MachineMemory, fewest_machines
from swarm.host.hardware.device import total_gpu_bytes
from swarm.host.hardware.memory import FP32_BYTES
from swarm.model.architecture import max_positions
from swarm.model.objectives.sampling import cache_values
from swarm.train.holding.memory_planner import planner_of

USUAL_LIMIT, HIGHEST_LIMIT = 1024, 32_768
"""Rows exceed the usual limit only for examples that need it, since attention gets slower with the length"""


def row_limit(run: RunConfig, config: Any, needed: float, *, memory_bytes: int, sampled_at_once: int = 0) -> int:
    """The usual limit, doubled until a row has `needed` tokens, as far as the model allows and one peer can train all
    of it in `memory_bytes`. `sampled_at_once`: answers whose key-value cache takes memory as well."""
    highest = min(max_positions(config) or HIGHEST_LIMIT, HIGHEST_LIMIT)
    limit = min(USUAL_LIMIT, highest)
    while limit < min(needed, highest):
        longer = min(2 * limit, highest)
        if not _fits(run, longer, memory_bytes - sampled_at_once * longer * cache_values(config) * FP32_BYTES):
            break
        limit = longer
    return limit


def _fits(run: RunConfig, length: int, memory_bytes: int) -> bool:
    if memory_bytes <= 0:
        return False
    run = replace(run, train=replace(run.train, sequence_length=length, batch_sequences=1))
    on_gpu = total_gpu_bytes() > 0
    main_bytes = 2**60 if run.model.lora is None else psutil.virtual_memory().total  # a frozen base may be streamed
    machine = MachineMemory("", main_bytes, memory_bytes) if on_gpu else MachineMemory("", memory_bytes)
    planner = planner_of(run, on_gpu=on_gpu, main_bytes=machine.main_bytes, gpu_bytes=machine.gpu_bytes)
    needed = fewest_machines(planner, machine)
    return len(needed.holding_plans) == 1 and not needed.too_large
