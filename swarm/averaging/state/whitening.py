"""Whitens a pseudo-gradient: the singular values of each matrix become about equal, and its norm stays.

Most of a peer's drift lies in a few directions of high curvature. There the peer has already reached the minimum, and a
longer outer step overshoots. In all other directions it is as far behind one process as its share of the text is small.
Whitening moves length from the first kind to the second, so the outer step can be longer. Muon does the same to the
gradient of each step (train/optim/muon.py); this costs three matrix products in a round.

Each peer whitens its own contribution before it is quantized, so the result need not have the same bits everywhere.
"""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from swarm.averaging.state import vectors
from swarm.averaging.state.layout import FragmentLayout, Slot
from swarm.averaging.state.vectors import LazyVector, Vector

WHITENED_COLUMNS, NARROW_COLUMNS = 512, 48
"""The most columns that are whitened together; the time per value grows with this number"""
GRAM_VALUES = 2**15
"""Small Gram matrices are decomposed in stacks of this size, since calls would take longer than the arithmetic"""
SMALL_VALUES, SAMPLED_ROWS = 2**16, 61
"""In a larger matrix, every 61st row is read to see whether most are zero"""
DAMPING = 0.01
"""This is added to each squared singular value, as a share of their mean, so that directions in which nothing was
learned stay small"""


class Whitening(NamedTuple):
    columns: int = WHITENED_COLUMNS
    """The most columns of a tall matrix, or rows of a wide one, that are whitened together"""
    bound: float = math.inf
    """No singular value grows or shrinks by more than this factor"""


@dataclass(frozen=True)
class Transform:
    """A linear map on the matrices of a fragment, which can be applied range by range."""

    layout: FragmentLayout
    columns: int
    factors: Vector
    """A symmetric matrix for each of the `_groups` of each matrix, flattened and concatenated"""

    def apply(self, values: Vector) -> LazyVector:
        groups = {slot.name: _groups(slot, self.columns) for slot in _matrices(self.layout)}
        flat = iter(torch.split(self.factors[:], [len(group) ** 2 for group in chain(*groups.values())]))
        factors = {name: {one: next(flat).view(len(one), -1) for one in found} for name, found in groups.items()}

        def read(start: int, end: int) -> Tensor:
            needed = [
                (slot, _needed_rows(slot, groups[slot.name], low, high))
                for slot, low, high in self.layout.overlaps(start, end)
                if slot.name in groups
            ]
            spans = [_span_of(slot, rows) for slot, rows in needed]
            first = min([start, *(low for low, _ in spans)])
            source = values[first : max([end, *(high for _, high in spans)])]
            result = source.clone()
            for (slot, rows), (low, high) in zip(needed, spans, strict=True):
                matrix, out = (one[low - first : high - first].view(len(rows), -1) for one in (source, result))
                _multiply(slot, rows, matrix, factors[slot.name], out)
            return result[start - first : end - first]

        return LazyVector(values.numel(), read, windows_at_once=vectors.LONG_READ_WINDOWS)


def fit(layout: FragmentLayout, values: Vector, settings: Whitening) -> tuple[Transform, Transform]:
    """The transform that whitens `values`, and its inverse."""
    grams = [gram for slot in _matrices(layout) for gram in _grams(slot, _groups(slot, settings.columns), values)]
    flat = torch.empty(2, sum(gram.numel() for gram in grams))
    by_width = defaultdict[int, list[tuple[Tensor, Tensor]]](list)
    for gram, out in zip(grams, torch.split(flat, [gram.numel() for gram in grams], dim=1), strict=True):
        by_width[len(gram)].append((gram, out))
    for width, pairs in by_width.items():
        count = math.ceil(GRAM_VALUES / width**2)
        for start in range(0, len(pairs), count):
            stacked, outs = zip(*pairs[start : start + count], strict=True)
            for out, both in zip(outs, _factors(torch.stack(stacked), settings.bound), strict=True):
                out.copy_(both.flatten(1))
    return Transform(layout, settings.columns, flat[0]), Transform(layout, settings.columns, flat[1])


def _matrices(layout: FragmentLayout) -> list[Slot]:
    return [slot for slot in layout.slots if len(slot.shape) == 2 and slot.numel]


def _is_tall(slot: Slot) -> bool:
    return slot.shape[0] >= slot.shape[1]


def _groups(slot: Slot, most: int) -> list[range]:
    """The columns of a tall matrix, or the rows of a wide one, in groups of nearly equal size."""
    count = math.ceil(min(slot.shape) / most)
    size, longer = divmod(min(slot.shape), count)
    return [range(i * size + min(i, longer), (i + 1) * size + min(i + 1, longer)) for i in range(count)]


def _span_of(slot: Slot, rows: range) -> tuple[int, int]:
    """Where these rows begin and end in the flat vector."""
    return slot.start + rows.start * slot.shape[1], slot.start + rows.stop * slot.shape[1]


def _needed_rows(slot: Slot, groups: list[range], start: int, end: int) -> range:
    """The rows on which the values [start, end) of the flat vector depend."""
    first = (start - slot.start) // slot.shape[1]
    last = math.ceil((end - slot.start) / slot.shape[1])
    if _is_tall(slot):
        return range(first, last)
    touched = [group for group in groups if group.start < last and first < group.stop]
    return range(touched[0].start, touched[-1].stop)


def _changed_rows(matrix: Tensor) -> Tensor | None:
    """The indices of the non-zero rows of an embedding in which few tokens were trained; otherwise None."""
    if matrix.numel() <= SMALL_VALUES or matrix[::SAMPLED_ROWS].any(dim=1).float().mean() > 0.5:
        return None
    return ((matrix.amax(dim=1) != 0) | (matrix.amin(dim=1) != 0)).nonzero()[:, 0]


def _multiply(slot: Slot, rows: range, matrix: Tensor, factors: Mapping[range, Tensor], out: Tensor) -> None:
    """`matrix` has these `rows` of the slot, and `out` is a copy of it."""
    if not _is_tall(slot):
        for group, factor in factors.items():
            if group.start in rows:
                span = slice(group.start - rows.start, group.stop - rows.start)
                torch.mm(factor, matrix[span], out=out[span])
        return
    changed = _changed_rows(matrix)
    source = matrix if changed is None else matrix[changed]
    target = out if changed is None else torch.empty_like(source)
    for group, factor in factors.items():
        torch.mm(source[:, group.start : group.stop], factor, out=target[:, group.start : group.stop])
    if changed is not None:
        out[changed] = target


def _grams(slot: Slot, groups: list[range], values: Vector) -> list[Tensor]:
    height, width = slot.shape

    def read(rows: range) -> Tensor:
        start, end = _span_of(slot, rows)
        return values[start:end].view(-1, width)

    if not _is_tall(slot):
        return [rows @ rows.T for rows in map(read, groups)]
    grams = [torch.zeros(len(group), len(group)) for group in groups]
    at_once = max(1, vectors.LONG_READ_WINDOWS * vectors.WINDOW_VALUES // width)
    for first in range(0, height, at_once):
        rows = read(range(first, min(height, first + at_once)))
        if (changed := _changed_rows(rows)) is not None:
            rows = rows[changed]
        for gram, group in zip(grams, groups, strict=True):
            columns = rows[:, group.start : group.stop]
            gram.addmm_(columns.T, columns)
    return grams


def _factors(grams: Tensor, bound: float) -> Tensor:
    """For each Gram matrix [width, width], the matrix that whitens and its inverse: [count, 2, width, width]."""
    means = grams.diagonal(dim1=1, dim2=2).mean(1)[:, None, None]
    # otherwise nothing was learned, or the codec will refuse it
    is_usable = ((means > torch.finfo(means.dtype).tiny) & means.isfinite()).flatten()
    grams = (grams / means)[is_usable]
    grams.diagonal(dim1=1, dim2=2).add_(DAMPING)  # before the decomposition, which converges badly at a low rank
    try:
        damped, directions = torch.linalg.eigh(grams)
    except torch.linalg.LinAlgError:  # type: ignore[attr-defined]
        damped, directions = (part.float() for part in torch.linalg.eigh(grams.double()))
    # squares that rounding has made slightly negative stay so, which keeps their sum unbiased
    squares = damped.clamp_(min=DAMPING / 2) - DAMPING
    gains = damped.rsqrt()
    gains *= (squares.sum(1, keepdim=True) / (squares * gains**2).sum(1, keepdim=True)).sqrt()
    gains.clamp_(1 / bound, bound)
    both = torch.stack([gains, 1 / gains], dim=1)[:, :, None]
    factors = torch.eye(grams.shape[1]).repeat(len(is_usable), 2, 1, 1)
    factors[is_usable] = (directions[:, None] * both) @ directions.mT[:, None]
    return factors
