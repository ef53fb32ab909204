"""Working weights in 3 bytes instead of 4: bfloat16, with which the device computes, and 8 low bits beside it.

bfloat16 has a precision of 8 bits, and an inner step often changes a weight by less. Rounds average the difference
between working and global weights. In bfloat16 alone, small steps would be lost, and most of that difference would be
rounding errors, which each round would add to the global weights. So each weight has 8 more bits, which the model never
sees. Together they are an fp32 value with 16 of its 24 bits: wrong by at most 2^-16 of the weight.

Inner steps and rounds work on the fp32 value (`read_fp32`, `write_fp32`). The part of a round's change that rounding
loses stays in the drift, and so comes into the next round. Inner steps round stochastically, so that steps below 2^-16
of a weight add up as well.

The idea is that of FlashOptim's split weights (arXiv 2602.23349). It takes one byte per weight more than bfloat16
alone, and three less than bfloat16 with an fp32 master copy. It costs a few integer operations per weight and inner
step.

The low bits are an attribute of their parameter. A parameter without them is plain fp32.
"""

from collections.abc import Iterable, Iterator

import torch

VALUES_AT_ONCE = 3 * 2**16
"""Values that a CPU converts at a time. The temporary tensors stay below `malloc.LARGE_BYTES`, because clearing new
pages would take longer than the arithmetic"""
GPU_VALUES_AT_ONCE = 2**22
"""A kernel should take longer than its launch"""


def split_parameters(parameters: Iterable[torch.nn.Parameter]) -> None:
    """Turn fp32 parameters into bfloat16 with 8 low bits, one at a time, in place. Others do not change."""
    for parameter in parameters:
        if parameter.dtype == torch.float32 and low_bits_of(parameter) is None:
            values = parameter.data.contiguous().view(-1)
            parameter.data = torch.empty(parameter.shape, dtype=torch.bfloat16, device=parameter.device)
            rest = torch.empty(parameter.numel(), dtype=torch.int8, device=parameter.device)
            parameter.rest = rest  # type: ignore[attr-defined]
            write_all_fp32(parameter, values)


def low_bits_of(parameter: torch.Tensor) -> torch.Tensor | None:
    """The low bits of a parameter, int8 [numel]; None if it has none."""
    rest: torch.Tensor | None = getattr(parameter, "rest", None)
    return rest


def is_cpu_fp32(parameter: torch.Tensor) -> bool:
    """Whether rounds can read and write the parameter directly, without a conversion or a transfer."""
    return parameter.is_cpu and parameter.dtype == torch.float32


def read_fp32(parameter: torch.Tensor, start: int, end: int) -> torch.Tensor:
    """The values [start, end) of the flattened parameter, in fp32 on its device. For plain fp32 this is a view."""
    flat, rest = parameter.detach().view(-1)[start:end], low_bits_of(parameter)
    if rest is None:
        return flat.to(torch.float32)
    values = flat.to(torch.float32)
    values.view(torch.int32).add_(rest[start:end], alpha=2**8)
    return values


def read_all_fp32(parameter: torch.Tensor) -> torch.Tensor:
    """A copy of a split parameter in fp32."""
    rest = low_bits_of(parameter)
    assert rest is not None
    values = parameter.detach().to(torch.float32)
    bits = values.view(-1).view(torch.int32)
    for start, end in value_ranges(parameter):
        bits[start:end].add_(rest[start:end], alpha=2**8)
    return values


def write_fp32(
    parameter: torch.Tensor, start: int, values: torch.Tensor, *, random_from: torch.Generator | None = None
) -> None:
    """Set the values from `start` on in the flattened parameter. `values`: fp32 [count] on its device. With
    `random_from`, a generator on that device, they are rounded stochastically."""
    end = start + values.numel()
    flat, rest = parameter.detach().view(-1)[start:end], low_bits_of(parameter)
    if rest is None:
        flat.copy_(values)
        return
    bits = values.view(torch.int32)
    if random_from is None:
        bits = bits + 0x80
    else:
        bits = _random_bytes(len(bits), random_from).to(torch.int32).add_(bits)
    bits.bitwise_right_shift_(8)
    rest[start:end].view(torch.uint8).copy_(bits & 0xFF)
    flat.view(torch.int16).copy_(bits.add_(0x80).bitwise_right_shift_(8))


def flat_alias(parameter: torch.Tensor, numel: int) -> torch.Tensor:
    """The parameter as [numel], with its low bits. This keeps their memory even if the parameter is moved."""
    alias = parameter.detach().reshape(numel)
    alias.rest = low_bits_of(parameter)  # type: ignore[attr-defined]
    return alias


def parameter_alias(parameter: torch.Tensor) -> torch.nn.Parameter:
    """A parameter with the same memory, whose `data` and low bits can be replaced without affecting the original."""
    alias = torch.nn.Parameter(parameter.data)
    if (rest := low_bits_of(parameter)) is not None:
        alias.rest = rest.data  # type: ignore[attr-defined]
    return alias


def write_all_fp32(parameter: torch.Tensor, values: torch.Tensor) -> None:
    """Set all values. `values`: fp32, as many as the parameter has, on any device."""
    if low_bits_of(parameter) is None:
        parameter.detach().copy_(values.view(parameter.shape))
        return
    flat = values.reshape(-1)
    for start, end in value_ranges(parameter):
        write_fp32(parameter, start, flat[start:end].to(parameter.device))


def add_fp32(parameter: torch.Tensor, change: torch.Tensor, start: int = 0) -> None:
    """Add `change`, fp32 on the parameter's device, to the values from `start` on in the flattened parameter."""
    if parameter.dtype == torch.float64:  # which a detour through fp32 would round
        parameter.detach().view(-1)[start : start + change.numel()].add_(change.reshape(-1))
    else:
        write_fp32(parameter, start, read_fp32(parameter, start, start + change.numel()).add_(change.reshape(-1)))


def value_ranges(values: torch.Tensor) -> Iterator[tuple[int, int]]:
    """(start, end) of consecutive chunks of the flattened tensor, with a chunk size that suits its device."""
    numel = values.numel()
    stride = values_at_once(values)
    for start in range(0, numel, stride):
        yield start, min(start + stride, numel)


def values_at_once(values: torch.Tensor) -> int:
    return VALUES_AT_ONCE if values.is_cpu else GPU_VALUES_AT_ONCE


class RoundingGenerators(dict[torch.device, torch.Generator]):
    """A generator for each device on which an optimizer steps. The seed is fixed, so that a run can be repeated."""

    def __missing__(self, device: torch.device) -> torch.Generator:
        return self.setdefault(device, torch.Generator(device).manual_seed(0))


def _random_bytes(count: int, generator: torch.Generator) -> torch.Tensor:
    """uint8 [count], eight from each random number."""
    drawn = torch.empty(-(-count // 8), dtype=torch.int64, device=generator.device)
    return drawn.random_(-(2**63), None, generator=generator).view(torch.uint8)[:count]
