"""Estimates this machine's training speed within seconds, for a planned memory mode and a sample of the run's text."""

import gc
import logging
import math
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from swarm.averaging.state import outer_step
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.host.hardware.device import release_cached_memory
from swarm.model.base import frozen_matrix
from swarm.model.base.cpu_panels import add_decoded_panels
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.autocast import fast_half_dtype, half_autocast, hidden_dtype
from swarm.model.compute.compact_rows import token_trees
from swarm.model.compute.segment_attention import IGNORED, targets_of
from swarm.model.fragments import find_blocks
from swarm.model.model_builder import CausalModel
from swarm.model.objectives.training_loss import loss_of
from swarm.model.skeleton import build_skeleton
from swarm.model.stage import Stage
from swarm.model.tensors import named_tensors
from swarm.pipeline.pieces import cut
from swarm.plan.hardware import hardware_spec
from swarm.plan.needs import Costs
from swarm.plan.outlook import forecast_run
from swarm.plan.topology import LineTopology
from swarm.train.checks.device_check import training_step_on
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.memory.memory_planner import HoldingPlan

MEASURE_S = 1.0
MAX_WIDTH, MAX_TOKENS, MLP_RATIO = 2048, 2048, 4
"""Larger products are no faster"""
CPU_BREAK_EVEN_WIDTH = 250
"""Model width at which a CPU spends half of a step in matrix products, whose work grows with its square"""
GPU_PRODUCT_SHARE = 0.5
"""Assumed share of a GPU's step that matrix products take, for the LM head and for a block that cannot be timed"""
SCORING_SHARE = 0.1
"""Usual share of a run's time, within the limits of evaluation/online/time_budget.py"""
TIMED_STEPS_S = 2.0
LONGEST_TIMED_STEP_S = 10.0
"""Whole steps are timed if one is expected to take less than this, and the weights need no download"""

log = logging.getLogger(__name__)
TRIALS = 3
PASSES_PER_TRIAL = 4
"""The passes run without a wait between them, since the host runs ahead of the device in a step, too"""


def measure_tokens_per_s(
    plans: Sequence[HoldingPlan], costs: Costs, sample: Batch, device: torch.device, line: LineTopology
) -> float:
    """The speed of a whole peer, or of a pipeline whose machines all equal this one."""
    planner = plans[0].planner
    run = planner.run
    width = planner.work.hidden_size
    model = build_skeleton(planner.run)
    rows = min(planner.memory_mode.forward_sequences or run.train.batch_sequences, run.train.batch_sequences)
    pass_tokens = min(rows * run.train.sequence_length, costs.microbatch_tokens if plans[1:] else costs.step_tokens)
    product_share = width / (width + CPU_BREAK_EVEN_WIDTH) if device.type == "cpu" else GPU_PRODUCT_SHARE
    matrix = _sample_matrix(plans[0], device)
    buffers = outer_step.num_buffers(run)

    def speed(pieces: int) -> float:
        parts = cut(sample, len(sample) * max(1, pieces // run.train.batch_sequences), loss_of(run))
        share = sum(_computed_tokens(model, part.batch) for part in parts) / sample.numel()
        tokens = math.ceil(share * min(pass_tokens, costs.step_tokens / pieces))
        flops = product_share * _product_flops(matrix, _dtype_of(plans[0], device), tokens=tokens)
        head = 2 * planner.sizes[-1].logits * width
        flop = [share * one for one in costs.forward_flop]
        if device.type != "cpu" and (token_s := _block_s_per_token(plans[0], device, tokens=tokens)):
            # a block counts as the work that the device could do in its time
            block = token_s * flops / (costs.passes - loss_of(run).has_reference)
            flop = [share * block * size.num_blocks for size in planner.sizes]
            flop[-1] += share * head
        if has_chunked_loss(model) and sample.num_targets:  # the LM head computes only the targets
            flop[-1] -= (share - sample.num_targets / sample.numel()) * head
        work = replace(costs, forward_flop=tuple(flop))
        hardware = hardware_spec(None, gpu_bytes=0, flops=flops)
        return forecast_run(work, plans, hardware, line, run.averaging, buffers=buffers, pieces=pieces).tokens_per_s

    most = min(plan.planner.concurrency(plan.fragment_span) for plan in plans) if plans[1:] and sample.segments else 1
    estimate = max(speed(2**power) for power in range(most.bit_length()))
    if run.model.from_scratch and len(plans) == 1 and costs.step_tokens < LONGEST_TIMED_STEP_S * estimate:
        return _timed_tokens_per_s(plans[0], sample, device)
    return estimate


def _timed_tokens_per_s(plan: HoldingPlan, sample: Batch, device: torch.device) -> float:
    """Matrix products say little about a small model, which spends most of a step outside them."""
    run = plan.planner.run
    inner = training_step_on(run, device, plan.planner.memory_mode)
    batch = Batch(sample.tokens[:1, : run.train.sequence_length].repeat(run.train.batch_sequences, 1))
    ends: list[float] = []
    while not ends or ends[-1] - ends[0] < TIMED_STEPS_S:  # the first step loads kernels, and does not count
        inner.train(batch, 0.0)
        ends.append(time.monotonic())
    del inner
    gc.collect()
    release_cached_memory()
    return (len(ends) - 1) * batch.numel() / (ends[-1] - ends[0])


def measure_loading_s(plan: HoldingPlan, costs: Costs, device: torch.device) -> float:
    """The time to convert the model's weights to the plan's format, without their download."""
    began = time.monotonic()
    sampled_weights = math.prod(_sample_matrix(plan, device).shape)
    return (time.monotonic() - began) * sum(costs.forward_flop) / (2 * sampled_weights)


def _block_s_per_token(plan: HoldingPlan, device: torch.device, *, tokens: int) -> float | None:
    """None if a block does not run alone, as in families whose blocks share keys and values."""
    try:
        return block_seconds(plan.planner.run, plan.planner.memory_mode, device, tokens=tokens) / tokens
    except Exception:  # each family fails in its own way
        log.info("the speed is estimated from matrix products, because a block cannot be timed", exc_info=True)
        return None
    finally:
        gc.collect()  # modules with a replaced forward refer to themselves


def _computed_tokens(model: CausalModel, batch: Batch) -> int:
    """The tokens that the blocks compute: no padding, and a shared prompt only once."""
    predicts = (targets_of(batch.tokens, batch.segments) != IGNORED).roll(-1, dims=1).flatten().nonzero()[:, 0]
    trees = token_trees(model, batch.tokens, batch.segments, predicts) if batch.segments else None
    return sum(len(tree.ids) for tree in trees) if trees else batch.numel()


def _dtype_of(plan: HoldingPlan, device: torch.device) -> torch.dtype:
    mode = plan.planner.memory_mode
    return torch.bfloat16 if mode.uses_bf16 else (mode.autocast and fast_half_dtype(device)) or torch.float32


def _sample_matrix(plan: HoldingPlan, device: torch.device) -> frozen_matrix.Matrix:
    """A matrix of the model's width, in the plan's format."""
    width = min(plan.planner.work.hidden_size, MAX_WIDTH)
    lora = plan.planner.run.model.lora
    weight = torch.full((MLP_RATIO * width, width), 0.01, dtype=_dtype_of(plan, device))
    stored = frozen_matrix.freeze_matrix(weight, lora.base) if lora else frozen_matrix.plain_matrix(weight)
    scales = None if stored.scales is None else stored.scales.to(device)
    matrix = frozen_matrix.Matrix(stored.values.to(device), scales, stored.shape)
    if plan.planner.memory_mode.has_panels:
        add_decoded_panels(matrix.values, weight)
    return matrix


def _product_flops(matrix: frozen_matrix.Matrix, dtype: torch.dtype, *, tokens: int) -> float:
    """FLOP/s of the forward and the backward pass through the matrix."""
    width = matrix.shape[1]
    device = matrix.values.device
    inputs = torch.full((min(tokens, MAX_TOKENS), width), 0.01, dtype=dtype, device=device)

    def multiply() -> None:
        gradient = frozen_matrix.input_gradient(frozen_matrix.product(inputs, matrix), matrix)
        gradient[0, 0].item()  # waits for the device

    multiply()  # the first call loads kernels
    began, count = time.monotonic(), 0
    while not count or time.monotonic() - began < MEASURE_S * width / MAX_WIDTH:
        multiply()
        count += 1
    return 4 * count * len(inputs) * math.prod(matrix.shape) / (time.monotonic() - began)


def block_seconds(run: RunConfig, mode: MemoryMode, device: torch.device, *, tokens: int) -> float:
    """Times a block's forward and backward pass, without recomputation. Its weights are random, so nothing has to be
    downloaded. Raises what the device raises.

    On a GPU, the step of a small model is bound by the host's time for each kernel launch, which no matrix product
    shows."""
    model = build_skeleton(run)
    prefix, num_blocks = find_blocks(model)
    index = num_blocks // 2
    stage = Stage(model, index, index + 1)
    _fill(model, device)
    replace(mode, recompute=False, offloads_layers=False, widens_weights=False).prepare_model(model)
    block = model.get_submodule(f"{prefix}.{index}")
    rows = math.ceil(tokens / run.train.sequence_length)
    with half_autocast(device, mode.autocast):
        args, kwargs = _arguments_of(block, stage, (rows, math.ceil(tokens / rows)), device)
    hidden = (args[0] if args else kwargs["hidden_states"]).requires_grad_()
    leaves = [hidden, *(parameter for parameter in block.parameters() if parameter.requires_grad)]
    seconds = []
    for _ in range(TRIALS):  # the first one also loads kernels
        began = time.perf_counter()
        for _ in range(PASSES_PER_TRIAL):
            with half_autocast(device, mode.autocast):
                result = block(*args, **kwargs)
            outputs = result if isinstance(result, torch.Tensor) else result[0]
            gradient = torch.autograd.grad(outputs, leaves, outputs.detach(), allow_unused=True)[0]
        gradient.sum().item()  # waits for the device
        seconds.append(time.perf_counter() - began)
    return min(seconds) / PASSES_PER_TRIAL


@torch.no_grad()
def _fill(model: nn.Module, device: torch.device) -> None:
    for _, tensor in named_tensors(model.to_empty(device=device)):
        if tensor.is_floating_point():
            tensor.uniform_(-0.05, 0.05)
        else:
            tensor.fill_(1)


@torch.no_grad()
def _arguments_of(
    block: nn.Module, stage: Stage, shape: tuple[int, int], device: torch.device
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """What the model passes to the block. It makes masks and positions once for all blocks, so they are not timed."""
    if stage.is_first:
        inputs = torch.zeros(shape, dtype=torch.long, device=device)
    else:
        width = stage.model.config.get_text_config().hidden_size
        inputs = torch.randn(*shape, width, dtype=hidden_dtype(stage.model), device=device)
    calls: list[tuple[tuple[Any, ...], dict[str, Any]]] = []
    with block.register_forward_pre_hook(lambda _, args, kwargs: calls.append((args, kwargs)), with_kwargs=True):
        stage(inputs)
    return calls[0]
