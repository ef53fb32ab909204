"""How many pieces of microbatches (pipeline/pieces.py) fit into the memory that a peer's plan leaves."""

from __future__ import annotations

from collections.abc import Collection

from swarm.host.memory import BF16_BYTES, FP32_BYTES, sampling_bytes
from swarm.model.compute.compact_rows import GPU_LENGTH_MULTIPLE, METAL_LENGTH_MULTIPLE
from swarm.model.recompute import plain_forward
from swarm.network.wire.records import PieceLimits
from swarm.train.holding.microbatches import MAX_IN_FLIGHT
from swarm.train.holding.planner import MemoryPlanner


def piece_limits(planner: MemoryPlanner, held: Collection[int], in_flight: int) -> PieceLimits | None:
    """None if the run cuts no microbatches, if this peer has no memory for the graph of a whole one, or if it would
    compile its blocks again for each length."""
    mode, work = planner.memory_mode, planner.work
    is_sliced = 0 < mode.forward_sequences < work.microbatch_sequences and not mode.keeps_parts
    if not planner.run.averaging.adaptive or is_sliced or mode.block_forward is not plain_forward:
        return None
    # Even a short piece has gradients of its own. They replace its activations, and their sum is one more copy.
    free = sampling_bytes(planner.memory_of(held, in_flight, spares=planner.spares), on_gpu=work.on_gpu)
    value_bytes = FP32_BYTES + BF16_BYTES * (mode.autocast or mode.uses_bf16)
    copies = free // (value_bytes * sum(planner.sizes[index].num_parameters for index in held))
    return PieceLimits(
        count=in_flight and min(MAX_IN_FLIGHT, in_flight + max(0, copies - 1)),
        tokens=in_flight * work.microbatch_sequences * work.sequence_length,
        multiple={"cpu": 1, "mps": METAL_LENGTH_MULTIPLE}.get(planner.device_type, GPU_LENGTH_MULTIPLE),
    )
