"""Estimates the memory for reading weights outside of training: to load the model, and to validate it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.host.hardware.memory import StageSize, Workload

LOADER_BYTES = 100_000_000


def loading_bytes(size: StageSize) -> int:
    """The main memory that loading needs in addition to the loaded tensors."""
    return size.loading_bytes + LOADER_BYTES if size.loading_bytes else 0


def validation_rows(size: StageSize, work: Workload, *, forward_bytes: int) -> list[tuple[str, int, bool]]:
    """The fields of each `MemoryItem` of validation. `forward_bytes`: the peak of a forward pass of one sequence."""
    if not work.validates:
        return []
    n = size.num_parameters
    # fp32 weights on a CPU are views of the global ones
    copy = n * work.gradient_bytes if work.on_gpu or work.splits_weights else 0
    return [
        ("a version being validated", n * (1 + work.buffers) * 4, False),
        ("validation", copy + (0 if work.on_gpu else forward_bytes), work.on_gpu),
    ]
