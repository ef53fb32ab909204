"""Muon (https://kellerjordan.github.io/posts/muon), an optimizer for the matrices of a model's blocks. It takes the
momentum of the gradients, and goes equally far in all of its directions, not mostly in the few large ones.

From random weights, a swarm with Muon reaches a 9 % lower loss than one process with AdamW on the same tokens, in a
model of a million parameters. MuLoCo (https://arxiv.org/abs/2505.23725) reports that with Muon peers lose less by
averaging rarely; such small models do not show it.

Steps are as long as AdamW's (https://arxiv.org/abs/2502.16982, section 2.2), so that one learning rate suits all
parameters. Short runs can use a higher one: the demo is best with 0.008, and with AdamW with 0.003. A step takes as
much arithmetic as training on three to five tokens for each unit of the model's width, which is little for inner steps
of many thousand tokens.
"""

import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial

import torch

from swarm.config import TrainConfig
from swarm.model.compute import compiled, cuda_graphs, split_bf16
from swarm.model.compute.autocast import fast_half_dtype
from swarm.train.optim.adamw import EPS
from swarm.train.optim.matrix_optimizer import MatrixOptimizer

RMS = 0.2
"""The root mean square of the changes that AdamW makes to weights, in learning rates"""
COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""The coefficients of the Newton-Schulz iteration"""
ITERATIONS = 5
STACK_VALUES = 2**22
"""Matrices of one shape are computed together, up to this number of values"""


class Muon(MatrixOptimizer):
    """Muon for matrices in fp32, or in bfloat16 with further bits. The momentum takes half the memory of AdamW's
    moments.

    `bits`: as for AdamW's moments. With 8, the momentum is in bfloat16."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig, *, bits: int) -> None:
        self._parameters = list(parameters)
        self._decay = train.weight_decay
        self._beta = train.muon_momentum
        kind = torch.bfloat16 if bits == 8 else torch.float32
        self._momenta = [torch.zeros(p.shape, dtype=kind, device=p.device) for p in self._parameters]
        self._generators = split_bf16.RoundingGenerators()

    def set_weight_decay(self, weight_decay: float) -> None:
        self._decay = weight_decay

    @torch.no_grad()
    def step(self, gradients: Sequence[torch.Tensor | None], learning_rate: float, *, scale: float = 1.0) -> None:
        """One step with these gradients, of any floating type, times `scale`. Parameters without one stay."""
        present = {index: gradient for index, gradient in enumerate(gradients) if gradient is not None}
        for stack in _stacks(present):
            self._step_stack(stack, learning_rate, scale)

    def dry_runs(self) -> dict[Hashable, Callable[[], torch.Tensor]]:
        device = self._momenta[0].device
        if device.type == "cpu" and not fast_half_dtype(device):
            return {}  # nearly all of the time is in matrix products

        @torch.no_grad()
        def run(shape: tuple[int, ...]) -> torch.Tensor:
            return _fastest_direction(torch.randn(shape, device=device)).clone()

        stacks = [list(stack.values()) for stack in _stacks(dict(enumerate(self._momenta)))]
        shapes = [(len(stack), *stack[0].shape) for stack in stacks]
        return {shape: partial(run, shape) for shape in shapes}

    def state(self) -> list[torch.Tensor]:
        """The tensors that last between steps; see `FragmentOptimizer.state`."""
        return list(self._momenta)

    def _step_stack(self, gradients: dict[int, torch.Tensor], learning_rate: float, scale: float) -> None:
        """`gradients`: of one shape, by the number of their parameter."""
        stack = torch.stack(list(gradients.values())).to(torch.float32).mul_(scale)
        momenta = [self._momenta[index] for index in gradients]
        torch._foreach_lerp_(momenta, stack.to(momenta[0].dtype).unbind(), 1 - self._beta)
        torch._foreach_lerp_(stack.unbind(), [momentum.to(torch.float32) for momentum in momenta], self._beta)
        changes = _fastest_direction(stack)
        length = learning_rate * RMS * math.sqrt(max(stack.shape[1:]))
        kept = 1 - learning_rate * self._decay
        parameters: list[torch.Tensor] = [self._parameters[index] for index in gradients]
        if all(parameter.dtype == torch.float32 for parameter in parameters):
            torch._foreach_mul_(parameters, kept)
            torch._foreach_add_(parameters, changes.view(stack.shape).unbind(), alpha=-length)
            return
        for parameter, change in zip(parameters, changes, strict=True):
            for start, end in split_bf16.value_ranges(parameter):
                weights = split_bf16.read_fp32(parameter, start, end)
                weights.mul_(kept).add_(change[start:end], alpha=-length)
                split_bf16.write_fp32(parameter, start, weights, random_from=self._generators[parameter.device])

    @staticmethod
    def working_values(shapes: Sequence[tuple[int, ...]]) -> int:
        return max((math.prod(shape) * min(shapes.count(shape), _stack_height(shape)) for shape in shapes), default=0)

    @staticmethod
    def step_flop(rows: int, columns: int) -> float:
        """The arithmetic of one step on a matrix. Each iteration has three products."""
        small, large = sorted((rows, columns))
        return ITERATIONS * (4.0 * small * small * large + 2.0 * small**3)


def _stacks(matrices: dict[int, torch.Tensor]) -> Iterator[dict[int, torch.Tensor]]:
    """Divide numbered matrices into groups that are computed together."""
    by_shape: dict[torch.Size, list[tuple[int, torch.Tensor]]] = {}
    for index, matrix in matrices.items():
        by_shape.setdefault(matrix.shape, []).append((index, matrix))
    for shape, alike in by_shape.items():
        count = _stack_height(shape)
        for first in range(0, len(alike), count):
            yield dict(alike[first : first + count])


def _fastest_direction(momenta: torch.Tensor) -> torch.Tensor:
    direction = compiled.if_enabled(_direction)
    if momenta.numel() > STACK_VALUES:  # its kernels take longer than their launches
        return direction(momenta)
    return cuda_graphs.if_enabled(direction, momenta)


def _direction(momenta: torch.Tensor) -> torch.Tensor:
    """A momentum of nearly zero gets no full step, as in a matrix whose gradients have stopped."""
    sizes = torch.linalg.matrix_norm(momenta, keepdim=True)
    return orthogonal(momenta).mul_(sizes / (sizes + EPS)).flatten(1)


def _stack_height(shape: Sequence[int]) -> int:
    return max(1, STACK_VALUES // math.prod(shape))


def orthogonal(matrices: torch.Tensor) -> torch.Tensor:
    """Approximations of the matrices with the same singular vectors, and all singular values 1 (here they are between
    0.7 and 1.2), by Newton-Schulz iterations with Jordan's coefficients. fp32 [..., rows, columns]."""
    rows, columns = matrices.shape[-2:]
    values = matrices.reshape(-1, rows, columns)
    # divided first, since squares of tiny values would be zero
    values = values / values.abs().amax((1, 2), keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)
    values /= torch.linalg.matrix_norm(values, keepdim=True).clamp(min=1)
    wide = values if rows <= columns else values.mT
    if half := fast_half_dtype(matrices.device):  # many times faster, and the result is rough anyway
        wide = _iterate(wide.to(half)).to(torch.float32)
    else:
        wide = _iterate_on_gram(wide) if wide.shape[2] >= 2 * wide.shape[1] else _iterate(wide)
    return (wide if rows <= columns else wide.mT).reshape(matrices.shape)


def _iterate(wide: torch.Tensor) -> torch.Tensor:
    linear, cubic, quintic = COEFFICIENTS
    for _ in range(ITERATIONS):
        gram = wide @ wide.mT
        wide = torch.baddbmm(wide, torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic), wide, beta=linear)
    return wide


def _iterate_on_gram(wide: torch.Tensor) -> torch.Tensor:
    """Newton-Schulz with only two products of the wide matrix: each iteration multiplies it by a polynomial of its
    Gram matrix, so the small factors can be multiplied first. It needs fp32, since rounding errors add up."""
    linear, cubic, quintic = COEFFICIENTS

    def polynomial(gram: torch.Tensor) -> torch.Tensor:
        found = torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic)
        found.diagonal(dim1=1, dim2=2).add_(linear)
        return found

    gram = wide @ wide.mT
    product = factor = polynomial(gram)
    for _ in range(ITERATIONS - 1):
        gram = factor @ gram @ factor.mT
        factor = polynomial(gram)
        product = factor @ product
    return product @ wide
