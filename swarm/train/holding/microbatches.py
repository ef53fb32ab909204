"""How the batch of one inner step is cut into microbatches."""

from __future__ import annotations

from swarm.config import RunConfig

MICROBATCHES_PER_STEP = 4
MAX_IN_FLIGHT = 32
"""microbatches that a peer has memory for at once, at most"""
GPU_IN_FLIGHT = 4
"""what a stage on a GPU should have memory for: with fewer, it waits for gradients that are on the line"""


def microbatch_sequences(run: RunConfig) -> int:
    return max(1, run.train.batch_sequences // MICROBATCHES_PER_STEP)
