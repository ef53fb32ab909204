"""The verdict of the precision check, for `--check`."""

from __future__ import annotations

import gc
from dataclasses import replace
from typing import Any

import torch

from swarm.config import PeerConfig
from swarm.data.text.general_text import is_pretrained
from swarm.events import Check, Warning
from swarm.host.hardware.device import release_cached_memory
from swarm.train.holding.memory_planner import HoldingPlan
from swarm.train.holding.precision_check import PrecisionCheck

LARGEST_LOADED_MODEL = 10**9
"""Parameters outside the embedding. A preview should not take minutes to download and load weights"""
DEFERRED = "16 bits are compared with fp32 at the start, once the weights are loaded; swarm doctor shows the result"


def preview_precision(plan: HoldingPlan, config: PeerConfig, device: torch.device) -> list[Check | Warning]:
    """Empty in fp32, and for random weights. Stores nothing in the home folder."""
    run = plan.planner.run
    mode = plan.planner.memory_mode
    events: list[Any] = []
    options: dict[str, Any] = {"may_widen": config.weights != "bf16", "emit": events.append}
    check = PrecisionCheck(run, mode, device, **options)
    if not (check.is_needed and is_pretrained(run)):
        return []
    first, end = (sum(size.num_blocks for size in plan.planner.sizes[:cut]) for cut in plan.fragment_span)
    if verdict := check.stored_verdict(range(first, end)):
        check.report(verdict, 0.0)
    elif first == 0 and plan.planner.forward_flop <= 2 * LARGEST_LOADED_MODEL:
        mode = replace(mode, home=None)
        held = mode.build_model(run, device, part=plan.fragment_span, weights_from=config.base, with_states=False)
        mode.prepare_model(held.model, device)
        PrecisionCheck(run, mode, device, **options).check_first_stage(held.stage, config.base)
        del held
        gc.collect()  # a model has reference cycles
        release_cached_memory()
    return events or [Check("precision", DEFERRED, 0.0)]
