"""Estimates the memory of training if the layers are offloaded (train/step/spans.py)."""

from collections.abc import Sequence

from swarm.host.hardware.workload import FP32_BYTES, StageSize, Workload

Row = tuple[str, int, bool]
"""The fields of a `MemoryItem`"""

HALF_BYTES = 2
PINNED_BYTES = 64 * 2**20
"""The buffers of codec/transfer.py for the threads that copy fragments, inputs and rounds"""
OFFLOADED_INPUTS_ON_DEVICE = 2
"""Those of the layer that computes, and those that are being copied"""


def offload_rows(size: StageSize, work: Workload, temporary_bytes: Sequence[int]) -> list[Row]:
    """The items of the fragment that needs the most memory while it computes, and the inputs of the layers.
    `temporary_bytes` is by fragment."""
    fragments = size.fragments
    candidates = []
    for index, fragment in enumerate(fragments):
        neighbors = fragments[max(0, index - 1) : index] + fragments[index + 1 : index + 2]
        copied = work.state_bytes(fragment) + max(map(work.state_bytes, neighbors), default=0)
        cast_bytes = FP32_BYTES * work.widens_weights + HALF_BYTES * work.autocast
        candidates.append(
            [
                ("two active fragments", copied if work.copies_fragments else 0, work.on_gpu),
                ("converted weights of one layer", fragment.largest_layer * cast_bytes, work.on_gpu),
                ("gradient of one fragment", fragment.num_parameters * work.sum_bytes, work.on_gpu),
                ("temporary tensors", temporary_bytes[index], work.on_gpu),
            ]
        )
    layer_bytes = work.step_sequences * work.sequence_length * work.hidden_size * work.value_bytes
    layers_on_device = OFFLOADED_INPUTS_ON_DEVICE if work.offloads_inputs else size.num_blocks
    return [
        *max(candidates, key=lambda rows: sum(num_bytes for _, num_bytes, _ in rows)),
        ("inputs of layers, and their gradient", (layers_on_device + 1) * layer_bytes, work.on_gpu),
        ("inputs of layers, offloaded", size.num_blocks * layer_bytes if work.offloads_inputs else 0, False),
        ("pinned buffers", PINNED_BYTES if work.on_gpu else 0, False),
    ]
