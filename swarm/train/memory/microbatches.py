"""How the batch of one inner step is cut into microbatches."""

import math

from swarm.config import RunConfig
from swarm.config.averaging import FINE_TUNE

MICROBATCHES_PER_STEP = 4
MAX_IN_FLIGHT = 32
"""The upper limit of the microbatches in flight at one peer"""
STAGE_IN_FLIGHT = 4
"""A stage should have memory for this many microbatches. With fewer, it waits for gradients from the network"""
LINE_IN_FLIGHT = 16
"""A stage of a pipeline that never drains reserves memory for the inputs of this many. The origin uses as many as its
lines need (pipeline/origin.py)"""
FEWEST_OVERLAPPED_STEPS = 250, 700
"""A run needs this many steps to make up for gradients that are one step late, and two steps late"""
FORWARD_TOKENS = 2048
"""The most tokens of one forward pass in main memory. More would take more memory, and be no faster"""
THREAD_TOKENS = 256
"""The tokens of one forward pass that keep a thread of a CPU busy"""
GPU_FORWARD_TOKENS = 4096
"""With fewer tokens in a forward pass, the kernels of a small model take less time than launching them"""


def microbatch_sequences(run: RunConfig) -> int:
    sequences = run.train.batch_sequences // MICROBATCHES_PER_STEP
    if run.averaging.method.is_long:
        # A stage's memory and messages must not grow with the step.
        sequences = min(sequences, FORWARD_TOKENS // run.train.sequence_length)
    return max(1, sequences)


def sends_steps(run: RunConfig) -> bool:
    """Whether an origin bounds the steps under way, instead of sending as many microbatches as its lines need."""
    return run.averaging.pace.needs_fresh_gradients or run.averaging.method.is_lockstep


def steps_ahead(run: RunConfig) -> int:
    """The most steps that an origin may begin while an earlier one is unfinished; 0 if the pipeline drains after each.

    Only supervised fine-tunes of adapters are known to keep their score (`scripts/bench.py late-gradients`)."""
    is_measured = run.averaging.method is FINE_TUNE and run.objective.is_supervised and run.model.lora is not None
    return sum(run.train.steps >= fewest for fewest in FEWEST_OVERLAPPED_STEPS) if is_measured else 0


def own_in_flight(run: RunConfig, memory_for: int) -> int:
    """The most microbatches that an origin may have under way, if it has memory for this many."""
    if not run.averaging.pace.needs_fresh_gradients:
        return memory_for
    per_step = math.ceil(run.train.batch_sequences / microbatch_sequences(run))
    return min(memory_for, per_step * (1 + steps_ahead(run)))


def forward_sizes(run: RunConfig, *, on_gpu: bool) -> list[int]:
    """The numbers of sequences that one forward pass may have, from the fastest down to 1."""
    sizes = [run.train.batch_sequences]
    if not on_gpu and sizes[0] * run.train.sequence_length > 2 * FORWARD_TOKENS:
        # Halving a large step could end at little more than half of the fastest size.
        sizes = [max(1, FORWARD_TOKENS // run.train.sequence_length)]
    while sizes[-1] > 1:
        sizes.append(sizes[-1] // 2)
    return [size for size in sizes if on_gpu or size == 1 or size * run.train.sequence_length <= FORWARD_TOKENS]
