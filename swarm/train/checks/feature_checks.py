"""Compares the code that only a GPU runs with the CPU. A peer does without each feature that fails, and is slower."""

import functools
import itertools
from collections.abc import Callable

import torch

from swarm.codec import activations, transfer
from swarm.codec.transfer import Copier
from swarm.config import TrainConfig
from swarm.errors import one_line
from swarm.host.hardware.device import has_own_memory, is_out_of_memory
from swarm.host.hardware.device_faults import COPY_STREAMS, STAGE_CODEC, VARLEN_ATTENTION, avoid, optimizer_feature
from swarm.model.compute import split_bf16
from swarm.model.compute.comparison import HALF_TOLERANCE, mismatch
from swarm.model.compute.flash_attention import VarlenAttention, has_varlen_attention
from swarm.model.compute.segment_attention import segment_mask
from swarm.train.optim.fragment_optimizer import NO_MOMENTS, FragmentOptimizer
from swarm.train.optim.moments import eight_bit_problem

CHECK_TEXTS = ((1, 190, 65), (129, 127))
"""The lengths of the texts in each row, which cross the tiles of flash attention"""
COPIED_BUFFERS = 3
"""More than the two pinned buffers of a copy, so that one is reused"""
BUSY_KERNELS = 20
"""They precede a copy to the host, so that it reads old values unless it waits for them"""
OPTIMIZER_STEPS = 3
LARGE_RATE = 1e-2
SMALL_RATE = 2.0**-17
"""A weight near 1 moves by this much only if it is rounded stochastically"""
CODEC_BITS = 8


def check_features(device: torch.device) -> None:
    """Try the device's optional features. Raises the device's error if it is out of memory, which says nothing about a
    feature."""
    checks: dict[str, Callable[[torch.device], str]] = {STAGE_CODEC: _codec_problem}
    if has_own_memory(device):
        checks = {COPY_STREAMS: _copy_problem, **checks}  # first, since the codec copies too
    kinds = (32, NO_MOMENTS) if eight_bit_problem(device) else (32, 8, NO_MOMENTS)
    for splits_weights, bits in itertools.product((False, True), kinds):
        if splits_weights or bits != 32:  # no mode could replace plain AdamW, so it is part of the device check
            feature = optimizer_feature(splits_weights=splits_weights, bits=bits)
            checks[feature] = functools.partial(_optimizer_problem, splits_weights=splits_weights, bits=bits)
    for feature, check in checks.items():
        _try(device, feature, check)


def check_varlen_attention(device: torch.device) -> None:
    if has_varlen_attention(device):
        _try(device, VARLEN_ATTENTION, varlen_problem)


def _try(device: torch.device, feature: str, check: Callable[[torch.device], str]) -> None:
    try:
        problem = check(device)
    except Exception as error:  # each driver fails in its own way
        if is_out_of_memory(error):
            raise
        problem = f"it fails: {one_line(error)}"
    if problem:
        avoid(device, feature, problem)


def _copy_problem(device: torch.device) -> str:
    values = torch.arange(COPIED_BUFFERS * transfer.PINNED_BYTES // 4, dtype=torch.int32)
    returned = torch.zeros_like(values)
    copier = Copier(device)
    [moved] = copier.to_device([values]).result()
    for _ in range(BUSY_KERNELS):
        moved.add_(1)
    copier.to_host([moved], [returned]).result()
    return "" if torch.equal(returned, values.add_(BUSY_KERNELS)) else "a copy arrives late or damaged"


def _codec_problem(device: torch.device) -> str:
    values = _random(2, 40, 192) + 5
    sent = transfer.read_in_background(lambda one: activations.encode(one, CODEC_BITS), values.to(device)).result()
    received = activations.decode(activations.encode(values, CODEC_BITS), values.shape, CODEC_BITS, device=device)
    found = [activations.decode(sent, values.shape, CODEC_BITS), received.cpu()]
    return _compare([one - 5 for one in found], [values - 5] * 2)


def _optimizer_problem(device: torch.device, *, splits_weights: bool, bits: int) -> str:
    def change(device: torch.device, rate: float, *, is_split: bool) -> torch.Tensor:
        weight = torch.nn.Parameter(torch.full((64, 256), 1.5, device=device))
        split_bf16.split_parameters([weight] if is_split else [])
        optimizer = FragmentOptimizer([weight], TrainConfig(ramp_steps=1, weight_decay=0.0), bits=bits)
        for gradient in _random(OPTIMIZER_STEPS, *weight.shape) + 1:
            optimizer.set_gradients([gradient.to(device)])
            optimizer.step(rate)
        return split_bf16.read_fp32(weight, 0, weight.numel()).cpu() - 1.5

    cpu = torch.device("cpu")
    problem = _compare([change(device, LARGE_RATE, is_split=splits_weights)], [change(cpu, LARGE_RATE, is_split=False)])
    if problem or not splits_weights:
        return problem
    return _compare(
        [change(device, SMALL_RATE, is_split=True).mean()], [change(cpu, SMALL_RATE, is_split=False).mean()]
    )


def varlen_problem(device: torch.device) -> str:
    """Compare `VarlenAttention` and its gradients with the CPU's under a mask. Returns what is wrong, or ""."""
    mask = segment_mask([[(0, length) for length in row] for row in CHECK_TEXTS])
    values = _random(4, len(CHECK_TEXTS), 2, sum(CHECK_TEXTS[0]), 64)

    def outcome(values: torch.Tensor, attend: Callable[..., torch.Tensor]) -> list[torch.Tensor]:
        inputs = [one.detach().requires_grad_() for one in values[:3]]
        with torch.enable_grad():
            result = attend(*inputs)
        return [
            one.to("cpu", torch.float32) for one in (result.detach(), *torch.autograd.grad(result, inputs, values[3]))
        ]

    exact = outcome(values, functools.partial(torch.nn.functional.scaled_dot_product_attention, attn_mask=mask))
    varlen = VarlenAttention([length for row in CHECK_TEXTS for length in row], device)
    return _compare(outcome(values.to(device, torch.bfloat16), lambda *inputs: varlen(inputs, {})), exact)


def _compare(found: list[torch.Tensor], exact: list[torch.Tensor]) -> str:
    difference = mismatch(found, exact, HALF_TOLERANCE)
    return difference and f"it differs from the CPU's result {difference}"


def _random(*shape: int) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))
