"""Estimates this machine's training speed within seconds, for a planned memory mode and a sample of the run's text."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

import torch

from swarm.averaging.state import outer_step
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.forecast.hardware import hardware_spec
from swarm.forecast.needs import Costs
from swarm.forecast.outlook import forecast_run
from swarm.forecast.topology import LineTopology
from swarm.model import frozen_matrix
from swarm.model.base.cpu_panels import add_decoded_panels
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.autocast import fast_half_dtype
from swarm.model.compute.compact_rows import token_trees
from swarm.model.compute.segment_attention import IGNORED, targets_of
from swarm.model.skeleton import build_skeleton
from swarm.train.holding.planner import HoldingPlan

MEASURE_S = 1.0
MAX_WIDTH, MAX_TOKENS, MLP_RATIO = 2048, 2048, 4
"""Larger products are no faster"""
CPU_BREAK_EVEN_WIDTH = 250
"""Model width at which a CPU spends half of a step in matrix products, whose work grows with its square"""
GPU_PRODUCT_SHARE = 0.5
"""Assumed share of a GPU's step that matrix products take"""


def measure_tokens_per_s(
    plans: Sequence[HoldingPlan], costs: Costs, sample: Batch, device: torch.device, line: LineTopology
) -> float:
    """The speed of a whole peer, or of a pipeline whose machines all equal this one."""
    planner = plans[0].planner
    run, width, is_whole = planner.run, planner.work.hidden_size, len(plans) == 1
    costs, computed_share = _costs_on(sample, run, costs, is_whole=is_whole)
    rows = min(planner.memory_mode.forward_sequences or run.train.batch_sequences, run.train.batch_sequences)
    tokens = rows * run.train.sequence_length
    if not is_whole:
        pieces = min(plan.planner.concurrency(plan.fragment_span) for plan in plans) if sample.segments else 1
        tokens = min(tokens, costs.microbatch_tokens, costs.step_tokens // pieces)
    share = width / (width + CPU_BREAK_EVEN_WIDTH) if device.type == "cpu" else GPU_PRODUCT_SHARE
    flops = share * _product_flops(plans[0], device, tokens=max(1, round(computed_share * tokens)))
    hardware = hardware_spec(None, gpu_bytes=0, flops=flops)
    return forecast_run(costs, plans, hardware, line, run.averaging, buffers=outer_step.num_buffers(run)).tokens_per_s


def _costs_on(sample: Batch, run: RunConfig, costs: Costs, *, is_whole: bool) -> tuple[Costs, float]:
    """The costs without the work that training skips on such text, and the share of its tokens that the blocks compute.
    The LM head computes only targets, and a whole model computes a shared prompt only once."""
    if sample.segments is None or not sample.num_targets or not has_chunked_loss(model := build_skeleton(run)):
        return costs, 1.0
    predicts = (targets_of(sample.tokens, sample.segments) != IGNORED).roll(-1, dims=1).flatten().nonzero()[:, 0]
    trees = token_trees(model, sample.tokens, sample.segments, predicts) if is_whole else None
    padding = sum(length for row in sample.segments for prefix, length in row[-1:] if prefix == length)
    share = (sum(len(tree.ids) for tree in trees) if trees else sample.numel() - padding) / sample.numel()
    config, flop = model.config.get_text_config(), [share * one for one in costs.forward_flop]
    flop[-1] -= (share - sample.num_targets / sample.numel()) * 2 * config.vocab_size * config.hidden_size
    return replace(costs, forward_flop=tuple(flop)), share


def _product_flops(plan: HoldingPlan, device: torch.device, *, tokens: int) -> float:
    """FLOP/s of both passes through a matrix of the model's width, in the plan's format and precision."""
    mode, lora = plan.planner.memory_mode, plan.planner.run.model.lora
    width = min(plan.planner.work.hidden_size, MAX_WIDTH)
    dtype = torch.bfloat16 if mode.uses_bf16 else (mode.autocast and fast_half_dtype(device)) or torch.float32
    weight = torch.full((MLP_RATIO * width, width), 0.01)
    stored = frozen_matrix.freeze_matrix(weight, lora.base) if lora else frozen_matrix.plain_matrix(weight.to(dtype))
    scales = None if stored.scales is None else stored.scales.to(device)
    matrix = frozen_matrix.Matrix(stored.values.to(device), scales, stored.shape)
    if mode.has_panels:
        add_decoded_panels(matrix.values, weight)
    inputs = torch.full((min(tokens, MAX_TOKENS), width), 0.01, dtype=dtype, device=device)

    def multiply() -> None:
        gradient = frozen_matrix.input_gradient(frozen_matrix.product(inputs, matrix), matrix)
        gradient[0, 0].item()  # waits for the device

    multiply()  # the first call loads kernels
    began, count = time.monotonic(), 0
    while not count or time.monotonic() - began < MEASURE_S * width / MAX_WIDTH:
        multiply()
        count += 1
    return 4 * count * len(inputs) * weight.numel() / (time.monotonic() - began)
