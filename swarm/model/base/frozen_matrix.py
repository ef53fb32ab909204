"""Frozen matrices in a compact format: NF4, bfloat16 or fp32.

NF4 (QLoRA, https://arxiv.org/abs/2305.14314) stores for each weight the nearest of 16 values, which are the quantiles
of a normal distribution, times the largest weight of its block of 64. With the bfloat16 scale that is 4.25 bits per
weight. Each operation is rounded separately, so that the same file gives the same codes, and the same digest, on every
machine. It is plain torch, so it works on every device. On a graphics card, bitsandbytes decodes the same codes faster
if it is installed and passes a comparison (`base/nf4_kernel.py`).

A product with such a matrix decodes it in the forward pass and again in the backward pass. So the autograd graph keeps
the codes, and not a decoded copy for each layer.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from swarm.errors import one_line
from swarm.model.base.cpu_panels import panels_of
from swarm.model.base.nf4_kernel import dequantize, fused_product, has_metal_kernels, in_stored_layout
from swarm.model.base.streaming import streamed_slices
from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.split_bf16 import value_ranges

WEIGHTS_PER_SCALE = 64
"""The number of weights that share a scale"""
WEIGHTS_AT_ONCE = 2**18
"""This many weights are encoded at a time, so that they stay in the CPU's cache. It is a multiple of
`WEIGHTS_PER_SCALE`"""
LARGE_MATRIX_WEIGHTS, CONVERTED_WEIGHTS = 2**25, 2**22
"""A matrix with at least the first number of weights, such as an LM head, is cast in slices of the second size"""
CPU_SLICE_ROWS, CPU_SLICE_WEIGHTS = 512, 2**20
"""The minimum size of the slices that a CPU converts and multiplies while they are in its cache"""
FUSED_ROWS = 64
"""With up to this many rows of inputs, as when answers are sampled, decoding a matrix takes longer than the product"""
NF4 = (
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334,
    -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
)  # fmt: skip


class Matrix(NamedTuple):
    """A stored matrix: NF4 if it has `scales`; otherwise `values` are fp32 or bfloat16 [rows, columns]."""

    values: torch.Tensor
    """The weights. NF4 has two codes per byte, as uint8 [padded weights / 2], or int8 in the layout of
    `base/nf4_kernel.py`"""
    scales: torch.Tensor | None
    """The scales of NF4 in bfloat16, one for each 64 consecutive weights"""
    shape: tuple[int, int]
    fetch: Callable[[], Matrix] | None = None
    """Returns a matrix that is streamed from main memory on the GPU, for immediate use (`base/streaming.py`)"""
    correction: tuple[torch.Tensor, torch.Tensor] | None = None
    """Two matrices of bfloat16, [rows, rank] and [rank, columns], whose product is added to the values
    (`base/correction.py`)"""

    @property
    def num_bytes(self) -> int:
        return sum(t.numel() * t.element_size() for t in (self.values, self.scales) if t is not None)


def plain_matrix(weight: torch.Tensor) -> Matrix:
    """A tensor [rows, columns] as a `Matrix`, without a copy."""
    return Matrix(weight, None, (weight.shape[0], weight.shape[1]))


def freeze_matrix(weight: torch.Tensor, kind: str) -> Matrix:
    """Store a weight matrix in the format of a frozen base. `weight`: [rows, columns] in 16 or 32 bits, on the CPU or
    the meta device; `kind`: nf4, bf16 or fp32."""
    shape = (weight.shape[0], weight.shape[1])
    if kind != "nf4":
        return Matrix(weight.detach().to(torch.bfloat16 if kind == "bf16" else torch.float32), None, shape)
    padded = -(-weight.numel() // WEIGHTS_PER_SCALE) * WEIGHTS_PER_SCALE
    codes = torch.empty(padded // 2, dtype=torch.uint8, device=weight.device)
    scales = torch.empty(padded // WEIGHTS_PER_SCALE, dtype=torch.bfloat16, device=weight.device)
    flat = weight.detach().reshape(-1)
    for start in range(0, 0 if weight.is_meta else padded, WEIGHTS_AT_ONCE):
        part = flat[start : start + WEIGHTS_AT_ONCE].float()
        if len(part) % WEIGHTS_PER_SCALE:
            part = functional.pad(part, (0, -len(part) % WEIGHTS_PER_SCALE))
        end = start + len(part)
        codes[start // 2 : end // 2], scales[start // WEIGHTS_PER_SCALE : end // WEIGHTS_PER_SCALE] = _encode(part)
    return Matrix(codes, scales, shape)


def values_of(matrix: Matrix, dtype: torch.dtype) -> torch.Tensor:
    """[rows, columns] on the matrix's device: each value is rounded once, from fp32. Not a copy if the matrix has this
    type. The correction is left out."""
    if matrix.scales is None:
        return matrix.values if matrix.values.dtype == dtype else matrix.values.to(dtype)
    numel = matrix.shape[0] * matrix.shape[1]
    found = torch.empty(2 * len(matrix.values), dtype=dtype, device=matrix.values.device)
    _decode(matrix, 0, found)
    return found[:numel].view(matrix.shape)


def linear(inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None) -> torch.Tensor:
    """[..., columns] -> [..., rows], as `functional.linear`; a gradient for `inputs` only."""
    found = _Linear.apply(inputs.to(product_dtype(inputs)), matrix, bias)  # type: ignore[no-untyped-call]
    assert isinstance(found, torch.Tensor)
    return found


def product(inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None = None) -> torch.Tensor:
    """Compute `inputs @ matrix.T + bias` in the type of `inputs`, for use outside of autograd."""
    outputs = _stored_product(inputs, matrix, bias)
    if matrix.correction is None:
        return outputs
    up, down = (factor.to(inputs.dtype) for factor in matrix.correction)
    return outputs.add_(inputs @ down.T @ up.T)


def input_gradient(gradient: torch.Tensor, matrix: Matrix) -> torch.Tensor:
    """Compute `gradient @ matrix` in the type of `gradient`: the backward pass of `product`."""
    found = _stored_input_gradient(gradient, matrix)
    if matrix.correction is None:
        return found
    up, down = (factor.to(gradient.dtype) for factor in matrix.correction)
    return found.add_(gradient @ up @ down)


def with_correction(values: torch.Tensor, matrix: Matrix) -> torch.Tensor:
    """Add the matrix's correction to its `values`, on any device."""
    if matrix.correction is None:
        return values
    up, down = (factor.to(values) for factor in matrix.correction)
    return values.addmm(up, down)


def _stored_product(inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None) -> torch.Tensor:
    bias = None if bias is None else bias.to(inputs)
    matrix = matrix if matrix.fetch is None else matrix.fetch()
    if inputs.dtype == torch.float32 and inputs.dim() > 1 and (slices := panels_of(matrix.values)):
        parts = [panels.product(inputs) for panels in slices]
        outputs = parts[0] if len(parts) == 1 else torch.cat(parts, dim=-1)
        return outputs if bias is None else outputs.add_(bias)
    if _uses_kernel(matrix):
        has_few_rows = inputs.numel() <= FUSED_ROWS * matrix.shape[1] and matrix.shape[1] % WEIGHTS_PER_SCALE == 0
        if has_few_rows and has_fused_product(inputs.device, inputs.dtype):
            outputs = _fused_product(inputs, matrix)
            return outputs if bias is None else outputs + bias
        return functional.linear(inputs, _kernel_values(matrix, inputs.dtype), bias)
    if not _is_sliced(matrix, inputs.dtype):
        return functional.linear(inputs, values_of(matrix, inputs.dtype), bias)
    outputs = inputs.new_empty(*inputs.shape[:-1], matrix.shape[0])
    for rows, values in _row_slices(matrix, inputs.dtype):
        outputs[..., rows] = functional.linear(inputs, values, None if bias is None else bias[rows])
    return outputs


def _stored_input_gradient(gradient: torch.Tensor, matrix: Matrix) -> torch.Tensor:
    matrix = matrix if matrix.fetch is None else matrix.fetch()
    if gradient.dtype == torch.float32 and gradient.dim() > 1 and len(slices := panels_of(matrix.values)) == 1:
        return slices[0].input_gradient(gradient)
    if _uses_kernel(matrix):
        return gradient @ _kernel_values(matrix, gradient.dtype)
    if not _is_sliced(matrix, gradient.dtype):
        return gradient @ values_of(matrix, gradient.dtype)
    total = gradient.new_zeros(*gradient.shape[:-1], matrix.shape[1], dtype=torch.float32)
    for rows, values in _row_slices(matrix, gradient.dtype):
        if gradient.dtype == torch.float32 and gradient.dim() == 2:
            total.addmm_(gradient[:, rows], values)
        else:
            total += gradient[..., rows] @ values
    return total.to(gradient.dtype)


@functools.cache
def kernel_problem(device: torch.device) -> str:
    """Why bitsandbytes cannot decode NF4 on this device, or "" if it gives the values of `values_of` for every byte."""
    codes = torch.arange(256, dtype=torch.uint8).repeat(3)
    scales = torch.logspace(-4, 1, 2 * len(codes) // WEIGHTS_PER_SCALE).to(torch.bfloat16)
    matrix = Matrix(codes, scales, (16, 96))  # so that some blocks span two rows
    try:
        if device.type == "mps" and not has_metal_kernels():
            return "the Metal kernels of bitsandbytes need macOS 26, and a connection to the Hugging Face Hub"
        on_device = Matrix(codes.to(device), scales.to(device), matrix.shape)
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            decoded = _kernel_values(on_device, dtype).cpu()
            exact = values_of(matrix, dtype)
            if not torch.allclose(decoded, exact, rtol=2 * torch.finfo(dtype).eps, atol=1e-7):
                return f"bitsandbytes decodes wrong values on {device}"
    except ImportError:
        return "bitsandbytes is not installed"
    except Exception as error:  # a library that does not match the driver fails in many ways
        return f"bitsandbytes does not work on {device}: {one_line(error)}"
    return ""


@functools.cache
def has_fused_product(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether the installed bitsandbytes multiplies by NF4 codes correctly. It has several kernels, by size."""
    generator = torch.Generator().manual_seed(0)
    matrix = freeze_matrix(torch.randn(256, 1024, generator=generator), "nf4")
    assert matrix.scales is not None
    try:
        on_device = Matrix(matrix.values.to(device), matrix.scales.to(device), matrix.shape)
        for rows in (1, 8, FUSED_ROWS):
            inputs = torch.randn(rows, 1024, generator=generator).to(dtype)
            exact = inputs.float() @ values_of(matrix, torch.float32).T
            error = (_fused_product(inputs.to(device), on_device).cpu() - exact).norm() / exact.norm()
            if not error <= max(1e-4, 2 * torch.finfo(dtype).eps):
                return False
    except Exception:  # a device may lack the kernel for this type or size, and decoding still works there
        return False
    return True


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None) -> torch.Tensor:
        ctx.matrix = matrix
        return product(inputs, matrix, bias)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, None, None]:
        return input_gradient(gradients[0], ctx.matrix) if ctx.needs_input_grad[0] else None, None, None


def _uses_kernel(matrix: Matrix) -> bool:
    if matrix.scales is None or matrix.values.device.type in ("cpu", "meta") or matrix.shape[1] % 2:
        return False
    # torch.compile fuses the steps of `values_of` by itself
    return not torch.compiler.is_compiling() and not kernel_problem(matrix.values.device)


def _kernel_values(matrix: Matrix, dtype: torch.dtype) -> torch.Tensor:
    assert matrix.scales is not None
    return dequantize(matrix.values, matrix.scales, matrix.shape, block=WEIGHTS_PER_SCALE, dtype=dtype)


def _fused_product(inputs: torch.Tensor, matrix: Matrix) -> torch.Tensor:
    assert matrix.scales is not None
    return fused_product(inputs, matrix.values, matrix.scales, matrix.shape, block=WEIGHTS_PER_SCALE)


def _is_sliced(matrix: Matrix, dtype: torch.dtype) -> bool:
    is_large = matrix.scales is None and matrix.values.numel() >= LARGE_MATRIX_WEIGHTS
    is_converted = matrix.values.dtype != dtype and (is_large or _has_cpu_slices(matrix, dtype))
    return is_converted or bool(streamed_slices(matrix.values))


def _has_cpu_slices(matrix: Matrix, dtype: torch.dtype) -> bool:
    is_large = matrix.shape[0] * matrix.shape[1] > CPU_SLICE_WEIGHTS
    return is_large and matrix.values.is_cpu and dtype == torch.float32 and not torch.compiler.is_compiling()


def _row_slices(matrix: Matrix, dtype: torch.dtype) -> Iterator[tuple[slice, torch.Tensor]]:
    """(rows, their values in this type). The values are valid until the next slice is taken."""
    start = 0
    fetchers = streamed_slices(matrix.values)
    if not fetchers and _has_cpu_slices(matrix, dtype):
        yield from _cpu_slices(matrix)
        return
    for stored in (fetch()[0] for fetch in fetchers) if fetchers else [matrix.values]:
        step = len(stored) if stored.dtype == dtype else max(1, CONVERTED_WEIGHTS // matrix.shape[1])
        for values in torch.split(stored, step):
            yield slice(start, start + len(values)), values.to(dtype)
            start += len(values)


def _cpu_slices(matrix: Matrix) -> Iterator[tuple[slice, torch.Tensor]]:
    """Slices in fp32 that share one buffer. Each begins at a scale, since its rows are a multiple of 64."""
    rows, columns = matrix.shape
    step = CPU_SLICE_ROWS * max(1, CPU_SLICE_WEIGHTS // (CPU_SLICE_ROWS * columns))
    buffer = torch.empty(step, columns, dtype=torch.float32)
    for start in range(0, rows, step):
        span = slice(start, start + step)
        values = buffer[: rows - start]
        if matrix.scales is None:
            values.copy_(matrix.values[span])
        else:
            _decode(matrix, start * columns, buffer.view(-1)[: 2 * len(matrix.values) - start * columns])
        yield span, values


def _decode(matrix: Matrix, offset: int, out: torch.Tensor) -> None:
    """Fill the flat tensor `out` with the NF4 matrix's values from `offset` on."""
    assert matrix.scales is not None
    uses_numpy = out.is_cpu and out.dtype == torch.float32 and not torch.compiler.is_compiling()
    codes = matrix.values[offset // 2 :]
    scales = matrix.scales[offset // WEIGHTS_PER_SCALE :]
    for start, end in value_ranges(out):
        part = in_stored_layout(codes[start // 2 : end // 2])
        levels = out[start:end]
        if uses_numpy:  # several times faster than index_select; "clip" writes to `out` without a temporary copy
            _quadruples().take(part.numpy().view("<u2"), axis=0, out=levels.numpy().reshape(-1, 4), mode="clip")
        else:
            levels = _pairs(out.device).index_select(0, part.to(torch.int32)).view(torch.float32)
        factors = scales[start // WEIGHTS_PER_SCALE : end // WEIGHTS_PER_SCALE, None]
        torch.mul(levels.view(-1, WEIGHTS_PER_SCALE), factors, out=out[start:end].view(-1, WEIGHTS_PER_SCALE))


def _encode(flat: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Encode fp32 [blocks * 64] as codes, uint8 [blocks * 32], and scales, bfloat16 [blocks]."""
    blocks = flat.view(-1, WEIGHTS_PER_SCALE)
    scales = blocks.abs().amax(dim=1).to(torch.bfloat16)
    divisor = scales.to(torch.float32)
    divisor[divisor == 0] = 1.0
    scaled = (blocks / divisor[:, None]).view(-1).numpy()
    levels = np.array(NF4, dtype=np.float32)
    # same result as torch.bucketize, but several times faster: its binary search is not vectorized
    codes = np.full(len(scaled), len(NF4) - 1, dtype=np.uint8)
    for middle in (levels[1:] + levels[:-1]) / 2:
        codes -= (scaled <= middle).view(np.uint8)
    return torch.from_numpy(codes[0::2] | (codes[1::2] << 4)), scales


@functools.cache
def _pairs(device: torch.device) -> torch.Tensor:
    """The two values that each byte stands for, in fp32, as one int64 [256], since those are looked up faster."""
    levels = torch.tensor(NF4, device=device)
    return torch.stack([levels.repeat(16), levels.repeat_interleave(16)], dim=1).view(torch.int64).view(-1)


@functools.cache
def _quadruples() -> npt.NDArray[np.float32]:
    """The four values that each pair of bytes stands for: [65536, 4]."""
    return np.array(NF4, dtype=np.float32).take(np.arange(2**16)[:, None] >> np.arange(0, 16, 4) & 15)
