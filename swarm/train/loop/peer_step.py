"""Builds the training step of a peer from its plan."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch

from swarm.averaging.averager import Averager
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.events import Warning
from swarm.model.compute.compile_trials import CompileTrials
from swarm.train.holding.held_model import HeldModel
from swarm.train.holding.memory_planner import HoldingPlan
from swarm.train.step.grpo import GrpoStep
from swarm.train.step.training_step import TrainingStep

FEWEST_COMPILED_PARAMETERS = 500_000
"""A smaller model is a first try, which should not pause for a compiler"""
COMPILER_BYTES = 600 * 2**20


def build_step(
    held: HeldModel,
    plan: HoldingPlan,
    averager: Averager,
    *,
    device: torch.device,
    sampler: RolloutSampler | None,
    cache_home: Path | None,
    remaining_tokens: Callable[[], int],
    between: Callable[[], None],
) -> TrainingStep:
    """A run with rewards has a `sampler`. Without a `cache_home`, nothing is compiled."""
    run = averager.context.run
    emit = averager.context.emit
    mode = plan.planner.memory_mode
    if not mode.always_compiles and (sampler is not None or not may_gain_from_compiling(plan, held)):
        cache_home = None
    trials = CompileTrials(
        device, cache_home, remaining_tokens=remaining_tokens, emit=emit, is_forced=mode.always_compiles
    )
    options = mode.step_options(device)
    options.update(trials=trials, warn=lambda text: emit(Warning(text)))
    if sampler is not None:
        return GrpoStep(held.stage, held.fragments, run, sampler, prompts_at_once=plan.prompts_at_once, **options)
    return TrainingStep(held.stage, held.fragments, run, between=between, **options)


def may_gain_from_compiling(plan: HoldingPlan, held: HeldModel) -> bool:
    """Experts and convolutional layers get shapes that depend on the data. The compiler for Metal is a prototype."""
    run = plan.planner.run
    return (
        run.averaging.method.is_long
        and run.model.lora is None
        and plan.planner.device_type != "mps"
        and all(weight.ndim <= 2 for weight in held.model.parameters())
        and sum(size.num_parameters for size in plan.planner.sizes) >= FEWEST_COMPILED_PARAMETERS
        and plan.needed.free_bytes(on_gpu=False) >= COMPILER_BYTES
    )
