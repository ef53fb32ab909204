"""Finds a --max-memory with which a peer holds only a part of a model."""

import bisect
import dataclasses
from pathlib import Path

import torch

from everyday.play import LOADING
from swarm.cli.start import start_config
from swarm.errors import SwarmError
from swarm.launch.from_model import run_from_model
from swarm.train.memory.planner import plan_holding

LIMITS = range(10**6, 10**10, 10_000)


def memory_for_a_stage(model: str, rows: Path) -> int:
    """The bytes halfway between the least for one fragment, and the least for the whole model."""
    config = start_config([model, str(rows), "--share-text", "--no-validation", "--home", str(rows.parent / "plan")])

    def held_fragments(limit: int) -> int:
        limited = dataclasses.replace(config, max_memory=limit)
        try:
            first, end = plan_holding(run, limited, device=torch.device("cpu"), statuses={}, peer_id="").fragment_span
        except SwarmError:
            return 0
        return end - first

    with LOADING:
        run = run_from_model(config)[0]
        return sum(LIMITS[bisect.bisect_left(LIMITS, count, key=held_fragments)] for count in (1, run.fragments)) // 2
