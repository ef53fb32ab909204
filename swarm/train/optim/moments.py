"""AdamW's two moments of one parameter, in fp32, or in 8 bits a value with one fp32 scale for each 256 values.

The 8 bits are those of bitsandbytes' optimizers (https://arxiv.org/abs/2110.02861), and are mostly made by its own
functions. Its optimizers are not used: they make temporary fp32 copies of a whole parameter, and for a
large embedding that takes more memory than the 8 bits save. Here, a step goes through the parameter in strides.
"""

import functools
from typing import Any, Protocol

import torch

from swarm.host.hardware.device import has_own_memory
from swarm.host.libraries.bitsandbytes_import import import_bitsandbytes
from swarm.host.libraries.installation import require

MOMENTS_BLOCK = 256
TABLE_BITS = 20
SMALLEST_SECOND_MOMENT = 2.0**-16
"""Relative to the largest of its block. If it were rounded to zero, the first moment would be divided by epsilon"""
MIN_VALUES = 4096
"""Smaller parameters keep fp32 moments, as in bitsandbytes. Norms and biases need the precision, and are small"""


class Moments(Protocol):
    """Read and written in ranges [start, end) of the flat parameter, which begin at a multiple of 256."""

    def read(self, start: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
        """(first, second), fp32 [end - start]. Change them in place, then give them to `write`."""

    def write(self, start: int, first: torch.Tensor, second: torch.Tensor) -> None: ...

    def state(self) -> list[torch.Tensor]:
        """The tensors that store the moments, not copies of them."""


def moments_of(parameter: torch.Tensor, bits: int) -> Moments:
    """New moments, all zero. `bits`: 32 or 8."""
    return EightBitMoments(parameter) if bits == 8 and parameter.numel() >= MIN_VALUES else Fp32Moments(parameter)


class Fp32Moments:
    def __init__(self, parameter: torch.Tensor) -> None:
        self._both = torch.zeros(2, parameter.numel(), device=parameter.device)

    def read(self, start: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
        return self._both[0, start:end], self._both[1, start:end]

    def write(self, start: int, first: torch.Tensor, second: torch.Tensor) -> None:
        """Do nothing, since `read` returns views."""

    def state(self) -> list[torch.Tensor]:
        return [self._both]


class EightBitMoments:
    def __init__(self, parameter: torch.Tensor) -> None:
        numel, device = parameter.numel(), parameter.device
        # with scales of zero all values are zero, whatever their codes
        self._codes = torch.zeros(2, numel, dtype=torch.uint8, device=device)
        self._scales = torch.zeros(2, -(-numel // MOMENTS_BLOCK), device=device)

    def read(self, start: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
        blocks = slice(start // MOMENTS_BLOCK, -(-end // MOMENTS_BLOCK))
        first, second = (
            _dequantize(self._codes[which, start:end], self._scales[which, blocks], which) for which in (0, 1)
        )
        return first, second

    def write(self, start: int, first: torch.Tensor, second: torch.Tensor) -> None:
        for which, values in enumerate((first, second)):
            codes, scales = _quantize(values, which)
            self._codes[which, start : start + values.numel()] = codes
            self._scales[which, start // MOMENTS_BLOCK : start // MOMENTS_BLOCK + len(scales)] = scales

    def state(self) -> list[torch.Tensor]:
        return [self._codes, self._scales]


def eight_bit_problem(device: torch.device) -> str:
    """Tries 8-bit moments on this device. Returns why they do not work, or ""."""
    try:
        values = torch.linspace(-1, 1, 2 * MOMENTS_BLOCK, device=device)
        moments = EightBitMoments(values)
        moments.write(0, values, values.square())
        first, second = moments.read(0, 2 * MOMENTS_BLOCK)
    except Exception as error:  # each missing library shows in another type of error
        return f"bitsandbytes fails on {device}: {(str(error).splitlines() or [type(error).__name__])[0]}"
    near = (first - values).abs().max() < 0.1 and (second - values.square()).abs().max() < 0.1
    return "" if near else f"bitsandbytes computes wrong results on {device}"


def _quantize(values: torch.Tensor, which: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The codes and scales of a moment. On a CPU, a table is several times faster than bitsandbytes. On Apple's GPU,
    bitsandbytes would use torch.compile."""
    if has_own_memory(values.device):
        code = _maps(values.device)[which]
        codes, state = _bitsandbytes().quantize_blockwise(values, code=code, blocksize=MOMENTS_BLOCK)
        return codes.clamp_(min=_smallest_second_code()) if which else codes, state.absmax
    blocks = _as_blocks(values)
    scratch = blocks.abs()
    scales = scratch.amax(1)
    torch.div(blocks, scales.clamp(min=torch.finfo(torch.float32).tiny)[:, None], out=scratch)
    indices = scratch.view(-1).view(torch.int32).bitwise_right_shift_(32 - TABLE_BITS).add_(2 ** (TABLE_BITS - 1))
    return _nearest_codes(which, values.device).index_select(0, indices[: len(values)]), scales


def _dequantize(codes: torch.Tensor, scales: torch.Tensor, which: int) -> torch.Tensor:
    levels = _maps(codes.device)[which]
    if codes.device.type == "mps":
        return (_as_blocks(levels.index_select(0, codes.int())) * scales[:, None]).view(-1)[: len(codes)]
    values: torch.Tensor = _bitsandbytes().dequantize_blockwise(
        codes, absmax=scales, code=levels, blocksize=MOMENTS_BLOCK
    )
    return values


def _as_blocks(values: torch.Tensor) -> torch.Tensor:
    if missing := -len(values) % MOMENTS_BLOCK:
        values = torch.nn.functional.pad(values, (0, missing))
    return values.view(-1, MOMENTS_BLOCK)


@functools.cache
def _nearest_codes(which: int, device: torch.device) -> torch.Tensor:
    """By the leading bits of an fp32 value, taken as a signed number and counted from the lowest."""
    leading = torch.arange(-(2 ** (TABLE_BITS - 1)), 2 ** (TABLE_BITS - 1), dtype=torch.int32)
    codes = _nearest(((2 * leading + 1) << (31 - TABLE_BITS)).view(torch.float32), which)
    return (codes.clamp_(min=_smallest_second_code()) if which else codes).to(device)


@functools.cache
def _smallest_second_code() -> int:
    return int(_nearest(torch.tensor(SMALLEST_SECOND_MOMENT), 1))


def _nearest(values: torch.Tensor, which: int) -> torch.Tensor:
    levels = _maps(torch.device("cpu"))[which]
    return torch.bucketize(values, (levels[1:] + levels[:-1]) / 2).to(torch.uint8)


@functools.cache
def _maps(device: torch.device) -> torch.Tensor:
    """The values of the 256 codes [2, 256]: of the first moment, and of the second, which is never negative."""
    functional = _bitsandbytes()
    return torch.stack([functional.create_dynamic_map(signed=True), functional.create_dynamic_map(signed=False)]).to(
        device
    )


@functools.cache
def _bitsandbytes() -> Any:
    require("bitsandbytes", "an 8-bit optimizer")
    return import_bitsandbytes().functional
