"""Frozen matrices in the layout of the CPU's matrix kernel, for a peer that has memory to spare.

BLAS rearranges a matrix into panels in every product, and a compact matrix must be converted before that. With the few
hundred tokens of a step on a CPU, that is a fifth of the product's time. FBGEMM, which is part of torch on x86, keeps
the panels in float16 and computes in fp32. A frozen matrix needs two sets of them, one for each pass.

The panels are an attribute of the tensor, so every model that shares the tensor uses them.
"""

import functools
from typing import NamedTuple

import torch

PANEL_BYTES = 4
"""The bytes for each weight"""
NARROWEST = 192
"""BLAS is as fast for a matrix with fewer rows or columns"""
TOLERANCE = 2.0**-25
"""Values of bfloat16 below 2^-17 are rounded by at most this much in float16, which is as little as fp32 rounds a
sum"""
CHECKED_VALUES = 2**16
"""How many are compared at once. Larger temporaries get fresh pages, which costs more than the comparison"""


class Panels(NamedTuple):
    """A matrix [rows, columns]. Operands and results are fp32."""

    plain: torch.ScriptObject
    transposed: torch.ScriptObject

    def product(self, inputs: torch.Tensor) -> torch.Tensor:
        """Compute `inputs @ matrix.T`."""
        return _multiply(inputs, self.plain)

    def input_gradient(self, gradient: torch.Tensor) -> torch.Tensor:
        """Compute `gradient @ matrix`."""
        return _multiply(gradient, self.transposed)


def gains_from_panels(shape: tuple[int, int]) -> bool:
    return min(shape) >= NARROWEST


def add_panels(values: torch.Tensor, rows: int | None = None) -> None:
    """Make panels of a frozen matrix, or of each slice with this many rows, unless float16 would change its values."""
    chunks = torch.split(values.detach().flatten(), CHECKED_VALUES)
    if all(float(chunk.half().float().sub_(chunk).abs_().max()) <= TOLERANCE for chunk in chunks):
        vars(values)["panels"] = [_panels(part) for part in torch.split(values.detach(), rows or len(values))]


def add_decoded_panels(codes: torch.Tensor, decoded: torch.Tensor) -> None:
    """Make panels of a quantized matrix. Its values are rounded to float16, as on a GPU that computes in that type,
    which changes them by less than a hundredth of the quantization error."""
    if float(decoded.abs().max()) <= torch.finfo(torch.float16).max:
        vars(codes)["panels"] = [_panels(decoded.half())]


def panels_of(values: torch.Tensor) -> list[Panels]:
    """The panels of each slice of a matrix; empty if it has none."""
    return getattr(values, "panels", [])


@functools.cache
def has_panel_kernel() -> bool:
    """Whether this build of torch has the kernel, and it is correct on this CPU."""
    if torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"):
        return False
    matrix = torch.arange(35.0).view(5, 7)
    inputs = torch.arange(21.0).view(3, 7)
    try:
        return torch.equal(_panels(matrix).product(inputs), inputs @ matrix.T)
    except AttributeError, RuntimeError:
        return False


def _panels(values: torch.Tensor) -> Panels:
    both = (values, values.T.contiguous())
    return Panels(*(torch.ops.quantized.linear_prepack_fp16(one.float(), None) for one in both))


def _multiply(inputs: torch.Tensor, panels: torch.ScriptObject) -> torch.Tensor:
    outputs: torch.Tensor = torch.ops.quantized.linear_dynamic_fp16(inputs, panels)
    return outputs
