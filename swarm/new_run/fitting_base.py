"""Quantises the frozen base of a new run if its starter could not train the whole model otherwise."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.errors import SwarmError
from swarm.host.device import choose_device
from swarm.train.holding.planner import plan_holding


def with_fitting_base(run: RunConfig, config: PeerConfig, say: Callable[[str], object]) -> RunConfig:
    """The base was chosen from the machine's total memory, but a peer plans with the memory that is free."""
    lora = run.model.lora
    if lora is None or lora.base == "nf4" or config.fragment_span is not None:
        return run
    device, _ = choose_device("cuda" if config.device == "all" else config.device, config.threads)
    quantised = replace(run, model=replace(run.model, lora=replace(lora, base="nf4")))
    if _fits(run, config, device) or not _fits(quantised, config, device):
        return run
    say(f"the frozen base is quantised to nf4, because the whole model does not fit into free memory in {lora.base}")
    return quantised


def _fits(run: RunConfig, config: PeerConfig, device: torch.device) -> bool:
    try:
        return plan_holding(run, config, device=device, statuses={}, peer_id="").fragment_span == (0, run.fragments)
    except SwarmError:
        return False
