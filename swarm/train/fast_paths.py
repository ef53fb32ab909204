"""Which fast paths a peer tries, given its plan. The trials themselves are in model/compute/compile_trials.py."""

from collections.abc import Callable
from pathlib import Path

import torch

from swarm.events import Event
from swarm.host.hardware.workload import FP32_BYTES
from swarm.model.adapters.experts import LoraStack
from swarm.model.compute.compile_trials import CompileTrials
from swarm.model.compute.flash_attention import has_varlen_attention
from swarm.train.held_model import HeldModel
from swarm.train.memory.memory_planner import HoldingPlan

FEWEST_PARAMETERS = 500_000
"""A smaller model is a first try, which should not pause for a compiler"""
COMPILER_BYTES = 600 * 2**20


def trials_of(
    plan: HoldingPlan,
    held: HeldModel,
    device: torch.device,
    cache_home: Path | None,
    *,
    remaining_tokens: Callable[[], int],
    emit: Callable[[Event], None],
) -> CompileTrials:
    """The trials of a peer that has this plan. Without a `cache_home`, there are none.

    No real card has run CUDA graphs, so only `--compile` tries them."""
    is_forced = plan.planner.memory_mode.always_compiles
    return CompileTrials(
        device,
        cache_home if is_forced or may_gain_from_compiling(plan, held) else None,
        remaining_tokens=remaining_tokens,
        emit=emit,
        is_forced=is_forced,
        spare_bytes=spare_beside_graphs(plan, held, device) if is_forced else None,
    )


def may_gain_from_compiling(plan: HoldingPlan, held: HeldModel) -> bool:
    """Whether compilation is worth a trial. The compiler for Metal is a prototype."""
    run = plan.planner.run
    return (
        run.averaging.method.is_long
        and run.model.lora is None
        and plan.planner.device_type != "mps"
        and _has_fixed_shapes(held)
        and sum(size.num_parameters for size in plan.planner.sizes) >= FEWEST_PARAMETERS
        and plan.needed.free_bytes(on_gpu=False) >= COMPILER_BYTES
    )


def spare_beside_graphs(plan: HoldingPlan, held: HeldModel, device: torch.device) -> int | None:
    """The GPU memory that remains if passes are replayed, or None if they cannot be. A replayed pass computes all
    gradients before it adds them to their sums, so it needs room for a second copy."""
    mode = plan.planner.memory_mode
    if mode.offloads_layers or mode.streamed_layers or mode.splits_weights:
        return None
    if not has_varlen_attention(device) or not _has_fixed_shapes(held):
        return None
    trained = sum(weight.numel() for weight in held.model.parameters() if weight.requires_grad)
    spare_bytes = plan.needed.free_bytes(on_gpu=True) - trained * FP32_BYTES
    return spare_bytes if spare_bytes >= 0 else None


def _has_fixed_shapes(held: HeldModel) -> bool:
    """Experts and convolutional layers get shapes that depend on the data."""
    has_adapted_experts = any(isinstance(module, LoraStack) for module in held.model.modules())
    return not has_adapted_experts and all(weight.ndim <= 2 for weight in held.model.parameters())
