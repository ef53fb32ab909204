"""Forecasts what a peer would add to a run's speed with each plan that it can choose.

plan/outlook.py describes a whole swarm in more detail, with the same costs of offloading.
"""

from dataclasses import dataclass

import torch

from swarm.host.hardware import device_timing
from swarm.model.compute.autocast import fast_half_dtype
from swarm.train.memory.memory_planner import HoldingPlan
from swarm.train.memory.microbatches import sends_steps

BUS_BYTES_PER_S = 6e9
"""Assumed for copies between main memory and a GPU: half the rate of PCIe 3.0 x16"""
PRODUCT_SHARE = 0.5
"""Assumed share of a step that matrix products take"""
LINE_SHARE = 0.5
"""The share of an uplink that microbatches get. Rounds take the rest"""
DRAINED_SHARE, OVERLAPPED_SHARE = 0.55, 0.8
"""Assumed share of the time in which a stage computes, if its pipeline drains after each step and if steps overlap"""
TIMED_FEATURES = 1024


@dataclass(frozen=True)
class MachineSpeed:
    flop_per_s: float
    upload_bytes_per_s: float

    @classmethod
    def measure(cls, device: torch.device, upload_bytes_per_s: float) -> MachineSpeed:
        seconds = device_timing.product_seconds(device, fast_half_dtype(device) or torch.float32, TIMED_FEATURES)
        flop = 4 * device_timing.TIMED_TOKENS * device_timing.TIMED_WIDTH * TIMED_FEATURES
        return cls(PRODUCT_SHARE * flop / seconds, upload_bytes_per_s)


def added_tokens_per_s(plan: HoldingPlan, machine: MachineSpeed) -> float:
    """The tokens per second that pass through the peer, times its share of the model."""
    planner = plan.planner
    first, end = plan.fragment_span
    share = sum(planner.fragment_work[first:end]) / len(planner.sizes)
    passes = (2 if planner.work.adapters else 3) + repeated_passes(plan)
    token_s = max(passes * share * planner.forward_flop / machine.flop_per_s, copy_s_per_token(plan))
    neighbors = (first > 0) + (end < len(planner.sizes))
    if neighbors and sends_steps(planner.run):
        token_s /= OVERLAPPED_SHARE if plan.steps_ahead else DRAINED_SHARE
    token_bytes = planner.work.message_bytes / (planner.work.microbatch_sequences * planner.work.sequence_length)
    return share / max(token_s, neighbors * token_bytes / (LINE_SHARE * machine.upload_bytes_per_s))


def repeated_passes(plan: HoldingPlan) -> int:
    """The further work of recomputation or offloading, in forward passes (train/step/offloaded_stage.py)."""
    mode = plan.planner.memory_mode
    if not mode.offloads_layers:
        return int(mode.recompute)
    first, end = plan.fragment_span
    for_next_stage = 1 if end < len(plan.planner.sizes) else 0
    for_previous_stage = 3 if first > 0 else 0
    return 1 + for_next_stage + for_previous_stage


def copy_s_per_token(plan: HoldingPlan) -> float:
    """The time of the copies for offloading. They overlap with computing, so the longer of the two counts."""
    size, work = plan.planner.workload_of(range(*plan.fragment_span), 0)
    if not work.offloads_layers or not work.copies_fragments:
        return 0.0
    first, end = plan.fragment_span
    weights = size.num_parameters * (2 if work.splits_weights else 4)
    row_bytes = (weights + 2 * work.state_bytes(size)) / work.step_sequences
    row_bytes += weights * (2 * (first > 0) + (end < len(plan.planner.sizes))) / work.microbatch_sequences
    input_bytes = 2 * size.num_blocks * work.hidden_size * work.value_bytes if work.offloads_inputs else 0
    return (row_bytes / work.sequence_length + input_bytes) / BUS_BYTES_PER_S
