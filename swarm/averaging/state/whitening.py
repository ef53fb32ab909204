"""Whitens a pseudo-gradient: the singular values of each matrix become about equal, and its norm stays.

Most of a peer's drift lies in a few directions of high curvature. There the peer has already reached the minimum, and a
longer outer step overshoots. In all other directions it is as far behind one process as its share of the text is small.
Whitening moves length from the first kind to the second, so the outer step can be longer. Muon does the same to the
gradient of each step (train/optim/muon.py); this costs two matrix products in a round.

Each peer whitens its own contribution before it is quantised, so the result need not have the same bits everywhere.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from swarm.averaging.state import vectors
from swarm.averaging.state.layout import FragmentLayout, Slot
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.host.blobs import Blob

WHITENED_COLUMNS, NARROW_COLUMNS = 512, 48
"""the most columns that are whitened together; the time per value grows with this number"""
GRAM_VALUES = 2**15
"""small Gram matrices are decomposed in stacks of this size, since calls would take longer than the arithmetic"""
SMALL_VALUES, SPARSE_ASPECT, SAMPLED_ROWS = 2**16, 8, 61
"""in a larger matrix with this many rows for each column, every 61st row is read to see whether most are zero"""
DAMPING = 0.01
"""added to each squared singular value, as a share of their mean: directions in which nothing was learnt stay small"""


class Whitening(NamedTuple):
    """The arguments of `whitened`."""

    columns: int = WHITENED_COLUMNS
    bound: float = math.inf


def whitened(
    layout: FragmentLayout, values: Tensor, *, columns: int = WHITENED_COLUMNS, bound: float = math.inf
) -> Tensor:
    """A copy of `values`, fp32 [numel], in which the matrices are whitened in groups of at most `columns`. No singular
    value grows or shrinks by more than the factor `bound`."""
    result, dense = torch.empty_like(values), []
    for gap in layout.gaps(result):
        gap.zero_()
    for (_, source), (_, target) in zip(layout.views(values), layout.views(result), strict=True):
        if source.dim() != 2:
            target.copy_(source)
        elif (rows := _changed_rows(source)) is None:
            dense.append((source, target) if source.shape[0] >= source.shape[1] else (source.T, target.T))
        else:
            _whiten([(source[rows], changed := torch.empty(len(rows), source.shape[1]))], columns, bound)
            target.zero_()[rows] = changed
    _whiten(dense, columns, bound)
    return result


def _changed_rows(matrix: Tensor) -> Tensor | None:
    """The indices of the non-zero rows of an embedding in which few tokens were trained; otherwise None."""
    if matrix.numel() <= SMALL_VALUES or matrix.shape[0] <= SPARSE_ASPECT * matrix.shape[1]:
        return None
    if matrix[::SAMPLED_ROWS].any(dim=1).float().mean() > 0.5:
        return None
    return ((matrix.amax(dim=1) != 0) | (matrix.amin(dim=1) != 0)).nonzero()[:, 0]


def _whiten(matrices: Iterable[tuple[Tensor, Tensor]], columns: int, bound: float) -> None:
    """Write the whitened columns of each source to its target."""
    by_width = defaultdict[int, list[tuple[Tensor, Tensor]]](list)
    for source, target in matrices:
        count = math.ceil(source.shape[1] / columns)
        sources, targets = (one.tensor_split(count, dim=1) if count > 1 else [one] for one in (source, target))
        for group in zip(sources, targets, strict=True):
            by_width[group[0].shape[1]].append(group)
    for width, groups in by_width.items():
        count = math.ceil(GRAM_VALUES / width**2)
        for start in range(0, len(groups), count):
            _whiten_groups(groups[start : start + count], bound)


def _whiten_groups(groups: list[tuple[Tensor, Tensor]], bound: float) -> None:
    grams = torch.stack([torch.mm(source.T, source) for source, _ in groups])
    is_usable, found = _usable_transforms(grams, bound)
    transforms = iter(found)
    for (source, target), usable in zip(groups, is_usable.tolist(), strict=True):
        if usable:
            torch.mm(source, next(transforms), out=target)
        else:
            target.copy_(source)


def _usable_transforms(grams: Tensor, bound: float) -> tuple[Tensor, Tensor]:
    """Which of the Gram matrices can be whitened, and the transforms of those."""
    means = grams.diagonal(dim1=1, dim2=2).mean(1)[:, None, None]
    # otherwise nothing was learnt, or the codec will refuse it
    is_usable = ((means > torch.finfo(means.dtype).tiny) & means.isfinite()).flatten()
    return is_usable, _transforms((grams / means)[is_usable], bound)


def _transforms(grams: Tensor, bound: float) -> Tensor:
    """The square matrices that whiten columns from the right. Their `grams` have a mean of 1 on the diagonal."""
    grams.diagonal(dim1=1, dim2=2).add_(DAMPING)  # before the decomposition, which converges badly at a low rank
    try:
        damped, directions = torch.linalg.eigh(grams)
    except torch.linalg.LinAlgError:  # type: ignore[attr-defined]
        damped, directions = (part.float() for part in torch.linalg.eigh(grams.double()))
    # squares that rounding has made slightly negative stay so, which keeps their sum unbiased
    squares, factors = damped.clamp_(min=DAMPING / 2) - DAMPING, damped.rsqrt()
    factors *= (squares.sum(1, keepdim=True) / (squares * factors**2).sum(1, keepdim=True)).sqrt()
    transforms: Tensor = (directions * factors.clamp_(1 / bound, bound)[:, None]) @ directions.mT
    return transforms


@dataclass(frozen=True)
class Transform:
    """The whitening of one drift as a linear map, which can be applied range by range, and inverted.

    Its groups are always narrow, since it is kept for as long as the contribution is."""

    layout: FragmentLayout
    factors: Mapping[Slot, Vector]
    """For each matrix, the square matrices of its `_groups`, flattened and concatenated"""

    @classmethod
    def fit(cls, layout: FragmentLayout, values: Vector, *, bound: float) -> Transform:
        matrices = [slot for slot in layout.slots if len(slot.shape) == 2 and slot.numel]
        return cls(layout, {slot: _fit_matrix(slot, values, bound) for slot in matrices})

    def inverse(self, keep: Callable[[bytes], Blob]) -> Transform:
        """`keep` decides whether its factors stay in memory."""
        factors = {}
        for slot in self.factors:
            flat = torch.cat([factor.inverse().flatten() for _, factor in self._factors_of(slot)])
            factors[slot] = vectors.stored(keep(flat.numpy().tobytes()), 0, len(flat))
        return Transform(self.layout, factors)

    def apply(self, values: Vector) -> LazyVector:
        def read(start: int, end: int) -> Tensor:
            result = torch.zeros(end - start)
            for slot, low, high in self.layout.overlaps(start, end):
                part = self._apply_to(slot, values, low, high) if slot in self.factors else values[low:high]
                result[low - start : high - start] = part
            return result

        return LazyVector(values.numel(), read, windows_at_once=vectors.LONG_READ_WINDOWS)

    def _apply_to(self, slot: Slot, values: Vector, start: int, end: int) -> Tensor:
        height, width = slot.shape
        first = (start - slot.start) // width
        last = -(-(end - slot.start) // width)
        groups = self._factors_of(slot)
        if height >= width:
            rows = _rows(slot, values, first, last)
            result = torch.cat([rows[:, group] @ factor for group, factor in groups], dim=1)
        else:
            groups = [(group, factor) for group, factor in groups if group.start < last and first < group.stop]
            first = groups[0][0].start
            rows = _rows(slot, values, first, groups[-1][0].stop)
            result = torch.cat([factor.T @ rows[group.start - first : group.stop - first] for group, factor in groups])
        offset = slot.start + first * width
        return result.view(-1)[start - offset : end - offset]

    def _factors_of(self, slot: Slot) -> list[tuple[slice, Tensor]]:
        groups = _groups(slot)
        flat = torch.split(self.factors[slot][:], [(group.stop - group.start) ** 2 for group in groups])
        return [(group, one.view(group.stop - group.start, -1)) for group, one in zip(groups, flat, strict=True)]


def _groups(slot: Slot) -> list[slice]:
    """The columns of a tall matrix, or the rows of a wide one, divided as in `_whiten`."""
    count = math.ceil(min(slot.shape) / NARROW_COLUMNS)
    size, longer = divmod(min(slot.shape), count)
    return [slice(i * size + min(i, longer), (i + 1) * size + min(i + 1, longer)) for i in range(count)]


def _rows(slot: Slot, values: Vector, first: int, last: int) -> Tensor:
    width = slot.shape[1]
    return values[slot.start + first * width : slot.start + min(slot.numel, last * width)].view(-1, width)


def _fit_matrix(slot: Slot, values: Vector, bound: float) -> Tensor:
    height, width = slot.shape
    groups = _groups(slot)
    grams = [torch.zeros(group.stop - group.start, group.stop - group.start) for group in groups]
    if height >= width:
        at_once = max(1, vectors.LONG_READ_WINDOWS * vectors.WINDOW_VALUES // width)
        for first in range(0, height, at_once):
            rows = _rows(slot, values, first, first + at_once)
            for gram, group in zip(grams, groups, strict=True):
                gram.addmm_(rows[:, group].T, rows[:, group])
    else:
        for gram, group in zip(grams, groups, strict=True):
            rows = _rows(slot, values, group.start, group.stop)
            gram.addmm_(rows, rows.T)
    factors = []
    for gram in grams:
        is_usable, found = _usable_transforms(gram[None], bound)
        factors.append((found if is_usable else torch.eye(len(gram))).flatten())
    return torch.cat(factors)
