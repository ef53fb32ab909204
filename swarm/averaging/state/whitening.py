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

import torch

from swarm.averaging.state import scaling
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.policy import is_last_round
from swarm.config import RunConfig

WHITENED_COLUMNS = 512
"""the most columns that are whitened together, so that the time per value does not grow with the model's width"""
ROWS_AT_ONCE, GRAM_STRIP = 2048, 96
SMALL_VALUES, STACKED_MATRICES = 2**16, 32
"""matrices up to this size, such as adapters, are whitened in stacks, since calls would take longer than arithmetic"""
SPARSE_ASPECT, SAMPLED_ROWS = 8, 61
"""in a matrix with this many rows for each column, every 61st row is read to see whether most are zero"""
DAMPING = 0.01
"""added to each squared singular value, as a share of their mean: directions in which nothing was learnt stay small"""


def is_whitened(run: RunConfig, tokens: int, history: ContributorHistory) -> bool:
    """Whether contributions are whitened in the round that follows a state with these tokens and contributors."""
    if run.averaging.adaptive:
        return scaling.whitens(history)
    return run.averaging.whiten and not is_last_round(run, tokens)  # which is a plain average


def whitened(layout: FragmentLayout, values: torch.Tensor) -> torch.Tensor:
    """A copy of `values`, fp32 [numel], in which the matrices are whitened."""
    result, small = values.clone(), defaultdict[torch.Size, list[torch.Tensor]](list)
    for (_, source), (_, target) in zip(layout.views(values), layout.views(result), strict=True):
        if source.dim() != 2:
            continue
        if source.numel() <= SMALL_VALUES:
            small[source.shape].append(target)
        # in an embedding, only the rows of tokens that were trained on have changed
        elif source.shape[0] > SPARSE_ASPECT * source.shape[1] and (rows := _changed_rows(source)) is not None:
            changed = source[rows][None]
            target[rows] = _whiten_columns(changed, out=changed.clone())[0]
        else:
            _whiten_columns(_tall(source[None]), out=_tall(target[None]))
    for matrices in small.values():
        for start in range(0, len(matrices), STACKED_MATRICES):
            targets = matrices[start : start + STACKED_MATRICES]
            stack = torch.stack(targets)
            _whiten_columns(_tall(stack), out=_tall(out := stack.clone()))
            torch._foreach_copy_(targets, out.unbind())
    return result


def _tall(stack: torch.Tensor) -> torch.Tensor:
    return stack if stack.shape[1] >= stack.shape[2] else stack.mT


def _changed_rows(matrix: torch.Tensor) -> torch.Tensor | None:
    """The indices of the rows that are not zero, or None if most rows are not."""
    if matrix[::SAMPLED_ROWS].any(dim=1).float().mean() > 0.5:
        return None
    return ((matrix.amax(dim=1) != 0) | (matrix.amin(dim=1) != 0)).nonzero()[:, 0]


def _whiten_columns(stack: torch.Tensor, *, out: torch.Tensor) -> torch.Tensor:
    """Whitens groups of columns of [matrices, rows, columns]. `out` must be a copy of `stack`: groups that cannot be
    whitened are not written."""
    groups = math.ceil(stack.shape[2] / WHITENED_COLUMNS)
    for columns, target in zip(stack.tensor_split(groups, dim=2), out.tensor_split(groups, dim=2), strict=True):
        grams = _lower_grams(columns)
        means = grams.diagonal(dim1=1, dim2=2).mean(1)[:, None, None]
        # otherwise nothing was learnt, or the codec will refuse it
        is_usable = ((means > torch.finfo(means.dtype).tiny) & means.isfinite()).flatten()
        transforms = _transforms((grams / means)[is_usable])
        for index, transform in zip(is_usable.nonzero().flatten().tolist(), transforms, strict=True):
            torch.mm(columns[index], transform, out=target[index])
    return out


def _transforms(grams: torch.Tensor) -> torch.Tensor:
    """The square matrices that whiten columns from the right. Their `grams` have a mean of 1 on the diagonal."""
    grams.diagonal(dim1=1, dim2=2).add_(DAMPING)  # before the decomposition, which converges badly at a low rank
    try:
        damped, directions = torch.linalg.eigh(grams)
    except torch.linalg.LinAlgError:  # type: ignore[attr-defined]
        damped, directions = (part.float() for part in torch.linalg.eigh(grams.double()))
    squares, factors = damped.clamp_(min=DAMPING) - DAMPING, damped.rsqrt()
    factors *= (squares.sum(1, keepdim=True) / (squares * factors**2).sum(1, keepdim=True)).sqrt()
    transforms: torch.Tensor = (directions * factors[:, None]) @ directions.mT
    return transforms


def _lower_grams(columns: torch.Tensor) -> torch.Tensor:
    """`columns.mT @ columns`, with zeros in most places above the diagonal, which `eigh` does not read."""
    count, _, width = columns.shape
    grams = columns.new_zeros(count, width, width)
    for rows in torch.split(columns, ROWS_AT_ONCE, dim=1):
        for start in range(0, width, GRAM_STRIP):
            end = start + GRAM_STRIP
            grams[:, start:end, :end].baddbmm_(rows[..., start:end].mT, rows[..., :end])
    return grams
