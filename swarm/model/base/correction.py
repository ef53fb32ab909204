"""Keeps the training of a model that was trained on a rounded base, when it is rounded to that format again.

Its matrices are NF4 or bfloat16 values plus a change that is smaller than the distance between two of them, so rounding
would return the weights to their old values. Instead a matrix W is split into such values Q and a *correction* of low
rank, W = Q + up @ down. The two are fitted alternately, as in LoftQ (https://arxiv.org/abs/2310.08659).

Every peer that reads the same file must get the same bits. So no sum here depends on the order of its terms, which
rules out the usual products and `torch.linalg`.
"""

import math
from collections.abc import Iterable

import numpy as np
import torch

from swarm.model.base.frozen_matrix import WEIGHTS_PER_SCALE, Matrix, freeze_matrix, values_of

ROUNDS = 4
VALUES_AT_ONCE = 2**20
ROUNDED_SHARE = 0.9
"""Weights count as rounded before if rounding changes them by less than this share of its usual error"""
OFF_GRID = -1.3
"""Weights times this show the usual error: its sign moves them off NF4's values, and its size off those of bfloat16"""
FP64_BITS = 53


def corrected_matrix(weight: torch.Tensor, kind: str, rank: int) -> Matrix:
    """Freeze a matrix as `freeze_matrix` does, with a correction of at most this rank unless `kind` is fp32."""
    rows, columns = weight.shape
    rank = min(rank, rows, columns)
    if kind == "fp32" or not rank:
        return freeze_matrix(weight, kind)
    if weight.is_meta:
        up, down = (weight.new_empty(shape, dtype=torch.bfloat16) for shape in ((rows, rank), (rank, columns)))
        return freeze_matrix(weight, kind)._replace(correction=(up, down))
    step = WEIGHTS_PER_SCALE * max(1, VALUES_AT_ONCE // (WEIGHTS_PER_SCALE * columns))  # each slice begins at a scale
    slices = torch.split(weight.detach(), step)
    rounded = [freeze_matrix(one, kind) for one in slices]
    directions = torch.randint(-1000, 1000, (rank, columns), generator=torch.Generator().manual_seed(0)).double()
    for _ in range(ROUNDS):  # each is also a step of the power method towards the largest directions of W - Q
        down = _orthonormal(directions).to(torch.bfloat16)
        directions = torch.zeros_like(directions)
        ups = []
        for index, stored in enumerate(slices):
            exact = stored.float()
            up = _exact_product(exact - values_of(rounded[index], torch.float32), down.T).to(torch.bfloat16)
            rounded[index] = freeze_matrix(exact - _exact_product(up, down), kind)
            directions += _exact_product(up.T, exact - values_of(rounded[index], torch.float32))
            ups.append(up)
    values = torch.cat([one.values for one in rounded])
    scales = [one.scales for one in rounded if one.scales is not None]
    return Matrix(values, torch.cat(scales) if scales else None, (rows, columns), correction=(torch.cat(ups), down))


def were_rounded_before(weights: Iterable[torch.Tensor], kind: str) -> bool:
    """Whether these matrices lie close to values of the format `kind`, but not on them."""
    error = usual = 0.0
    for weight in weights:
        sample = weight.detach().flatten()[:VALUES_AT_ONCE].float()[None]
        error += _squared_error(sample, kind)
        usual += _squared_error(OFF_GRID * sample, kind) / OFF_GRID**2
    return 0 < error < ROUNDED_SHARE**2 * usual


def _squared_error(weight: torch.Tensor, kind: str) -> float:
    return float((weight - values_of(freeze_matrix(weight, kind), torch.float32)).square().sum())


def _exact_product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    """`left @ right` in fp32. Both are rounded to so few bits that fp64 holds every partial sum exactly."""
    bits = (FP64_BITS - len(right).bit_length()) // 2
    units = [math.ldexp(1.0, math.frexp(float(one.abs().max()))[1] - bits) for one in (left, right)]
    first, second = (one.double().div_(unit).round_() for one, unit in zip((left, right), units, strict=True))
    return (first @ second).mul_(units[0] * units[1]).float()


def _orthonormal(directions: torch.Tensor) -> torch.Tensor:
    """Gram-Schmidt on the rows. One that depends on those before it becomes zero."""
    rows = directions.numpy().copy()
    smallest = 1e-9 * np.abs(rows).max()
    for index, row in enumerate(rows):
        norm = np.sqrt(np.cumsum(row * row)[-1])  # unlike `sum`, it has one order
        row *= 1 / norm if norm > smallest else 0
        later = rows[index + 1 :]
        later -= np.cumsum(later * row, axis=1)[:, -1:] * row
    return torch.from_numpy(rows).float()
