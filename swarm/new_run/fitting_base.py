"""Quantizes the frozen base of a new run if fewer machines can then train it: the starter's, or those of friends."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.host.hardware.device import choose_device
from swarm.train.holding.memory_planner import DoesNotFit, planner_of
from swarm.train.holding.planner import plan_chain, plan_holding
from swarm.units import format_bytes

FRIEND_BASE_BYTES = 4_000_000_000
"""The largest base that leaves room for training on an ordinary laptop or GPU with 8 GB"""


def with_fitting_base(run: RunConfig, config: PeerConfig, say: Callable[[str], object]) -> RunConfig:
    """All peers must use the same base, so a starter with a large machine does not choose for itself alone."""
    lora = run.model.lora
    if lora is None or lora.base == "nf4":
        return run
    quantized = replace(run, model=replace(run.model, lora=replace(lora, base="nf4")))
    sizes = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0).sizes
    if (base_bytes := sum(size.base_bytes - size.tied_bytes for size in sizes)) > FRIEND_BASE_BYTES:
        why = f"its {format_bytes(base_bytes)} in {lora.base} are too much for a friend with 8 GB of memory"
    elif config.fragment_span is None and config.role == "trainer" and _saves_machines(run, quantized, config):
        why = f"the whole model does not fit into free memory in {lora.base}"
    else:
        return run
    say(f"the frozen base is quantized to nf4, because {why}. To prevent that: --set model.lora.base={lora.base}")
    return quantized


def with_exact_base(run: RunConfig, config: PeerConfig, say: Callable[[str], object]) -> RunConfig:
    """For a base with a merged adapter, whose changes are often below the resolution of bfloat16: fp32 if that fits."""
    if (lora := run.model.lora) is None:
        return run
    exact = replace(run, model=replace(run.model, lora=replace(lora, base="fp32")))
    if with_fitting_base(exact, config, lambda text: None) is exact:
        return exact
    say(f"a base in {lora.base} rounds away a part of the merged adapter. To keep all: --set model.lora.base=fp32")
    return run


def _saves_machines(run: RunConfig, quantized: RunConfig, config: PeerConfig) -> bool:
    device, _ = choose_device("cuda" if config.device == "all" else config.device, config.threads)
    needed = _machines_needed(run, config, device)
    return needed > 1 and _machines_needed(quantized, config, device) < needed


def _machines_needed(run: RunConfig, config: PeerConfig, device: torch.device) -> float:
    try:
        plan = plan_holding(run, config, device=device, statuses={}, peer_id="")
    except DoesNotFit:
        return math.inf
    return len(plan_chain(plan, config, device)) or math.inf
