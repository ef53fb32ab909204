"""The optimizer of the leanest memory mode, whose state is negligible beside the weights.

As in Adafactor (https://arxiv.org/abs/1804.04235), a matrix has no momentum, its second moment is the product of one
value per row and one per column, and its update is clipped. Unlike torch's, it takes steps of AdamW's size, so that it
can share a run's learning rate, and it makes no fp32 copy of a whole parameter. Vectors are small, and keep AdamW.

Without momentum, the weights oscillate along the direction of the highest curvature, which then dominates the update.
So the update's largest singular value is reduced, which needs no state.
"""

from collections.abc import Iterator, Sequence

import torch

from swarm.config import TrainConfig
from swarm.model.compute import split_bf16
from swarm.train.optim.adamw import EPS

TINY = 1e-30
DAMPING = 2 / 3
"""The share of an alternating gradient that a momentum of 0.5 would cancel"""
POWER_ITERATIONS = 2


class Adafactor:
    """Adafactor for parameters with at least two dimensions, in fp32 or in bfloat16 with further bits."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig) -> None:
        self._parameters = list(parameters)
        self._beta = train.betas[1]
        self._decay = train.weight_decay
        self._row_squares = [torch.zeros(one.shape[:-1].numel(), device=one.device) for one in parameters]
        self._column_squares = [torch.zeros(one.shape[-1], device=one.device) for one in parameters]
        self._steps = torch.zeros((), dtype=torch.int64)
        self._generators = split_bf16.RoundingGenerators()

    def set_weight_decay(self, weight_decay: float) -> None:
        self._decay = weight_decay

    def state(self) -> list[torch.Tensor]:
        """The tensors that last between steps; see `FragmentOptimizer.state`."""
        return [self._steps, *self._row_squares, *self._column_squares]

    @torch.no_grad()
    def step(
        self, gradients: Sequence[torch.Tensor | None], learning_rate: float, *, scale: float = 1.0, eps: float = EPS
    ) -> None:
        """One step with these gradients, of any floating type, times `scale`. Parameters without one stay."""
        self._steps += 1
        newest_share = (1 - self._beta) / (1 - self._beta ** int(self._steps))  # includes Adam's bias correction
        for index, gradient in enumerate(gradients):
            if gradient is None:
                continue
            matrix = gradient.flatten(0, -2)
            rows, columns = _mean_squares(matrix)
            rows = self._row_squares[index].lerp_(rows * scale**2, newest_share)
            columns = self._column_squares[index].lerp_(columns * scale**2, newest_share)
            row_factors = scale / (rows.sqrt() + eps)
            column_factors = ((columns.mean() + TINY) / (columns + TINY)).sqrt()
            # Without momentum, a gradient that grows suddenly would make the loss oscillate.
            row_factors /= _update_rms(matrix, row_factors, column_factors).clamp(min=1)
            direction = _top_direction(matrix, row_factors, column_factors)
            parameter = self._parameters[index]
            for part in _row_slices(matrix):
                update = (matrix[part] * column_factors).mul_(row_factors[part, None])
                update = update.addcmul_((update @ direction)[:, None], direction, value=-DAMPING).reshape(-1)
                start = part.start * len(columns)
                weights = split_bf16.read_fp32(parameter, start, start + len(update))
                weights.mul_(1 - learning_rate * self._decay).add_(update, alpha=-learning_rate)
                split_bf16.write_fp32(parameter, start, weights, random_from=self._generators[parameter.device])


def _update_rms(matrix: torch.Tensor, row_factors: torch.Tensor, column_factors: torch.Tensor) -> torch.Tensor:
    row_norms = torch.cat(
        [torch.linalg.vector_norm(matrix[part] * column_factors, dim=1) for part in _row_slices(matrix)]
    )
    return (row_norms * row_factors).square().sum().div(matrix.numel()).sqrt()


def _top_direction(matrix: torch.Tensor, row_factors: torch.Tensor, column_factors: torch.Tensor) -> torch.Tensor:
    """Approximate the first right singular vector of the scaled matrix, by power iteration."""
    direction = torch.ones_like(column_factors)
    for _ in range(POWER_ITERATIONS):
        scaled = direction * column_factors
        total = torch.zeros_like(direction)
        for part in _row_slices(matrix):
            rows = matrix[part].float()
            total += (rows @ scaled * row_factors[part].square()) @ rows
        direction = torch.nn.functional.normalize(total * column_factors, dim=0)
    return direction


def _mean_squares(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The mean square of each row and of each column, in fp32."""
    rows = []
    columns = torch.zeros(matrix.shape[1], device=matrix.device)
    for part in _row_slices(matrix):
        squares = matrix[part].float().square()
        rows.append(squares.mean(1))
        columns += squares.sum(0)
    return torch.cat(rows), columns / len(matrix)


def _row_slices(matrix: torch.Tensor) -> Iterator[slice]:
    count = max(1, split_bf16.values_at_once(matrix) // matrix.shape[1])
    return (slice(first, first + count) for first in range(0, len(matrix), count))
