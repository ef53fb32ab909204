"""Linear layers with a frozen matrix in a compact format (`frozen_matrix.py`) and an optional adapter."""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers.pytorch_utils import Conv1D

from swarm.config import LoraConfig
from swarm.model.base import frozen_matrix
from swarm.model.base.correction import corrected_matrix
from swarm.model.base.frozen_matrix import Matrix
from swarm.model.base.streaming import StreamableModule, fetcher_of
from swarm.model.compute import cuda_graphs
from swarm.model.compute.autocast import product_dtype

EQUIVALENT_CLASSES = ("FalconLinear",)
"""The subclasses of `nn.Linear` that override `forward` but compute the same"""


def fused_product(
    inputs: torch.Tensor, matrix: Matrix, bias: torch.Tensor | None, a: torch.Tensor, b: torch.Tensor, scale: float
) -> torch.Tensor:
    """Computes W x + bias + scale * B A x as a single autograd node. [..., in] -> [..., out], with gradients for
    `inputs`, `a` [rank, in] and `b` [out, rank].

    The adapter's products are added to those of the frozen matrix in place. Separate operations would scale and add
    tensors of the size of the output four times, and a layer would have a dozen nodes."""
    dtype = product_dtype(inputs)
    if not inputs.dtype == a.dtype == b.dtype == dtype:
        inputs, a, b = (operand.to(dtype) for operand in (inputs, a, b))
    flat = inputs.reshape(-1, matrix.shape[1])
    found: torch.Tensor = _Product.apply(flat, a, b, matrix, bias, scale)  # type: ignore[no-untyped-call]
    return found.view(*inputs.shape[:-1], matrix.shape[0])


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        inputs: torch.Tensor,
        a: torch.Tensor,
        b: torch.Tensor,
        matrix: Matrix,
        bias: torch.Tensor | None,
        scale: float,
    ) -> torch.Tensor:
        outputs: torch.Tensor
        if torch.compiler.is_compiling():
            outputs, low = _opaque_forward(inputs, a, b, bias, scale, *_tensors_of(matrix))
        else:
            outputs, low = _forward(inputs, a, b, bias, scale, matrix)
        ctx.save_for_backward(inputs, low, a, b)
        ctx.matrix = matrix
        ctx.scale = scale
        return outputs

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        saved = ctx.saved_tensors
        if torch.compiler.is_compiling():
            found = _opaque_backward(gradients[0], list(saved), ctx.scale, *_tensors_of(ctx.matrix))
        else:
            found = _backward(gradients[0], saved, ctx.scale, ctx.matrix if ctx.needs_input_grad[0] else None)
        return *found, None, None, None


def _forward(
    inputs: Tensor, a: Tensor, b: Tensor, bias: Tensor | None, scale: float, matrix: Matrix
) -> tuple[Tensor, Tensor]:
    """The outputs, and A x for the backward pass."""
    low = inputs.new_empty(len(inputs), len(a))
    with cuda_graphs.beside(partial(torch.mm, inputs, a.t(), out=low)):
        outputs = frozen_matrix.product(inputs, matrix, bias)
    return outputs.addmm_(low, b.t(), alpha=scale), low


def _backward(
    gradient: Tensor, saved: Sequence[Tensor], scale: float, matrix: Matrix | None
) -> tuple[Any, Tensor, Tensor]:
    """The gradients of the inputs, of A and of B. Without `matrix`, the first is None."""
    inputs, low, a, b = saved
    of_low, of_a, of_b = (one.new_empty(one.shape) for one in (low, a, b))
    # With beta 0 the first operand gives only the shape, and scaling needs no kernel of its own.
    find_of_low = partial(of_low.addmm_, gradient, b, beta=0, alpha=scale)
    find_of_b = partial(of_b.addmm_, gradient.t(), low, beta=0, alpha=scale)
    with cuda_graphs.beside(find_of_low, find_of_b):
        of_inputs = None if matrix is None else frozen_matrix.input_gradient(gradient, matrix)
    with cuda_graphs.beside(partial(torch.mm, of_low.t(), inputs, out=of_a)):
        if of_inputs is not None:
            of_inputs.addmm_(of_low, a)
    return of_inputs, of_a, of_b


# The compiler would turn the additions in place into copies, and could keep a decoded matrix for the backward pass.
# So it gets both passes as operators that it cannot look into. Their arguments must be tensors and numbers.


@torch.library.custom_op("swarm::adapted_forward", mutates_args=())
def _opaque_forward(
    inputs: Tensor, a: Tensor, b: Tensor, bias: Tensor | None, scale: float, stored: list[Tensor], factors: list[Tensor]
) -> tuple[Tensor, Tensor]:
    return _forward(inputs, a, b, bias, scale, _matrix_of(stored, factors, a, b))


@torch.library.custom_op("swarm::adapted_backward", mutates_args=())
def _opaque_backward(
    gradient: Tensor, saved: list[Tensor], scale: float, stored: list[Tensor], factors: list[Tensor]
) -> tuple[Tensor, Tensor, Tensor]:
    return _backward(gradient, saved, scale, _matrix_of(stored, factors, *saved[2:]))


@_opaque_forward.register_fake
def _forward_shapes(inputs: Tensor, a: Tensor, b: Tensor, *_: Any) -> tuple[Tensor, Tensor]:
    return inputs.new_empty(len(inputs), len(b)), inputs.new_empty(len(inputs), len(a))


@_opaque_backward.register_fake
def _backward_shapes(gradient: Tensor, saved: list[Tensor], *_: Any) -> tuple[Tensor, ...]:
    inputs, _low, a, b = saved
    return tuple(one.new_empty(one.shape) for one in (inputs, a, b))


def _tensors_of(matrix: Matrix) -> tuple[list[Tensor], list[Tensor]]:
    stored = [matrix.values] if matrix.scales is None else [matrix.values, matrix.scales]
    return stored, list(matrix.correction or ())


def _matrix_of(stored: list[Tensor], factors: list[Tensor], a: Tensor, b: Tensor) -> Matrix:
    scales = stored[1] if len(stored) > 1 else None
    correction = (factors[0], factors[1]) if factors else None
    return Matrix(stored[0], scales, (len(b), a.shape[1]), correction=correction)


def adapted_linear(
    inputs: torch.Tensor,
    matrix: Matrix,
    bias: torch.Tensor | None,
    a: torch.Tensor | None,
    b: torch.Tensor | None,
    scale: float,
) -> torch.Tensor:
    """W x + bias + scale * B A x. Without `a` and `b`, only the frozen product."""
    if a is None or b is None:
        return frozen_matrix.linear(inputs, matrix, bias)
    return fused_product(inputs, matrix, bias, a, b, scale)


def is_linear(module: nn.Module) -> bool:
    """Whether a `LoraLinear` can replace the module. Some routers inherit from `nn.Linear` but compute more."""
    kind = type(module)
    return kind.forward in (nn.Linear.forward, Conv1D.forward) or kind.__name__ in EQUIVALENT_CLASSES


class FrozenLayer(StreamableModule):
    """One or several frozen matrices [out_features, in_features], each with an adapter unless `rank` is 0.

    The tensors of `stored` are those of one matrix, or have a further dimension for `count` experts. `is_transposed`:
    the model stores the matrices as [in, out]."""

    base: torch.Tensor
    base_scales: torch.Tensor | None
    base_up: torch.Tensor | None
    base_down: torch.Tensor | None

    def __init__(self, stored: Matrix, count: int, *, rank: int, scale: float, is_transposed: bool) -> None:
        super().__init__()
        self.num_matrices = count
        self.out_features, self.in_features = stored.shape
        self.scale = scale if rank else 0.0
        self.is_transposed = is_transposed
        self.is_enabled = True
        up, down = stored.correction or (None, None)
        self.register_buffer("base", stored.values)
        self.register_buffer("base_scales", stored.scales)
        self.register_buffer("base_up", up)
        self.register_buffer("base_down", down)
        width = rank * self.num_matrices
        device = stored.values.device
        self.lora_a = nn.Parameter(torch.zeros(width, self.in_features, device=device)) if rank else None
        self.lora_b = nn.Parameter(torch.zeros(self.out_features, width, device=device)) if rank else None

    @property
    def num_frozen(self) -> int:
        """Number of frozen weights, for `fragments.cut`."""
        return self.num_matrices * self.out_features * self.in_features

    def draw_adapter(self, seed: int) -> None:
        """Set A to uniform values within 1 / sqrt(in), as PyTorch does for a linear layer, and B to zero."""
        if self.lora_a is None or self.lora_b is None or self.lora_a.is_meta:
            return
        # Each peer must get the bits that the run's digests name. `uniform_` rounds once or twice, depending on the CPU
        # and the compiler of torch. In fp64 the values are exact, so they are rounded once everywhere.
        bound = torch.tensor(1 / math.sqrt(self.in_features), dtype=torch.float32, device="cpu").item()
        generator = torch.Generator().manual_seed(seed)
        drawn = torch.rand(self.lora_a.shape, generator=generator, dtype=torch.float32, device="cpu")
        with torch.no_grad():
            self.lora_a.copy_(drawn.double() * (2 * bound) - bound)
            self.lora_b.zero_()

    def merged(self) -> torch.Tensor:
        """W + scale * B A in the layout of the original parameter, fp32 on the CPU."""
        raise NotImplementedError

    def _matrix(self, expert: int | None = None) -> Matrix:
        def select(values: torch.Tensor, scales: torch.Tensor | None) -> Matrix:
            if expert is not None:
                values = values[expert]
                scales = None if scales is None else scales[expert]
            return Matrix(values, scales, (self.out_features, self.in_features))

        stored = select(self.base, self.base_scales)
        fetch = fetcher_of(self.base)
        if self.base_up is not None and self.base_down is not None:
            up = self.base_up
            down = self.base_down
            stored = stored._replace(correction=(up, down) if expert is None else (up[expert], down[expert]))
        return stored if fetch is None else stored._replace(fetch=lambda: select(*fetch()))

    def _merged(self, matrix: Matrix, a: torch.Tensor | None, b: torch.Tensor | None) -> torch.Tensor:
        values = frozen_matrix.with_correction(frozen_matrix.values_of(matrix, torch.float32).to("cpu"), matrix)
        if a is not None and b is not None:
            a, b = (factor.detach().to("cpu", torch.float32) for factor in (a, b))
            values = values + (b @ a) * self.scale
        return (values.T if self.is_transposed else values).contiguous()


class LoraLinear(FrozenLayer):
    """Replaces an `nn.Linear`, or a `Conv1D` of GPT-2, which is a linear layer with a transposed matrix.

    `rank` 0: no adapter. Call `draw_adapter` to set the initial values of an adapter."""

    cast_factors: tuple[torch.Tensor, torch.Tensor] | None = None
    """A and B in the autocast type, during the forward pass of the block (block_cast.py)"""

    def __init__(self, layer: Any, lora: LoraConfig, *, rank: int) -> None:
        is_transposed = isinstance(layer, Conv1D)
        weight = layer.weight.T.contiguous() if is_transposed else layer.weight
        matrix = corrected_matrix(weight, lora.base, lora.correction_rank or 0)
        super().__init__(matrix, 1, rank=rank, scale=lora.alpha / lora.rank, is_transposed=is_transposed)
        self.bias = layer.bias

    @property
    def matrix(self) -> Matrix:
        return self._matrix()

    @property
    def weight(self) -> torch.Tensor:
        """The adapted matrix, for models that read it instead of calling the layer (Mamba). It is computed on every
        access, and gradients reach the adapter through it."""
        like = self.lora_a if self.lora_a is not None else self.bias
        matrix = self.matrix
        dtype = torch.float32 if like is None else like.dtype
        if matrix.fetch is None:
            values = frozen_matrix.values_of(matrix, dtype)
        else:  # a graph may keep the values for longer than their slot does
            values = frozen_matrix.values_of(matrix.fetch(), dtype).clone()
        values = frozen_matrix.with_correction(values, matrix)
        if self.is_enabled and self.lora_a is not None and self.lora_b is not None:
            values = values + (self.lora_b @ self.lora_a) * self.scale
        return values.T if self.is_transposed else values

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        a, b = self.cast_factors or (self.lora_a, self.lora_b)
        return adapted_linear(inputs, self.matrix, self.bias, a if self.is_enabled else None, b, self.scale)

    def merged(self) -> torch.Tensor:
        return self._merged(self.matrix, self.lora_a, self.lora_b)

    def as_plain(self) -> nn.Module:
        """A layer of the original class with the merged weights."""
        with torch.device("meta"):
            layer: Any = (
                Conv1D(self.out_features, self.in_features)  # type: ignore[no-untyped-call]
                if self.is_transposed
                else nn.Linear(self.in_features, self.out_features)
            )
        layer.weight = nn.Parameter(self.merged())
        layer.bias = None if self.bias is None else nn.Parameter(self.bias.detach().to("cpu", torch.float32))
        assert isinstance(layer, nn.Module)
        return layer
