"""Whitens a pseudo-gradient: the singular values of each matrix become about equal, and its norm stays.

Most of a peer's drift lies in a few directions of high curvature. There the peer has already reached the minimum, and a
longer outer step overshoots. In all other directions it is as far behind one process as its share of the text is small.
Whitening moves length from the first kind to the second, so the outer step can be longer. Muon does the same to the
gradient of each step (train/optim/muon.py); this costs two matrix products in a round.

Each peer whitens its own contribution before it is quantised, so the result need not have the same bits everywhere.
"""

from __future__ import annotations

import math

import torch

from swarm.averaging.state import scaling
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.policy import is_last_round
from swarm.config import RunConfig

WHITENED_COLUMNS = 512
"""the most columns that are whitened together, so that the time per value does not grow with the model's width"""
ROWS_AT_ONCE, GRAM_STRIP = 2048, 96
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
    result = values.clone()
    for (_, source), (_, target) in zip(layout.views(values), layout.views(result), strict=True):
        if source.dim() != 2:
            continue
        # in an embedding, only the rows of tokens that were trained on have changed
        rows = _changed_rows(source) if source.shape[0] > SPARSE_ASPECT * source.shape[1] else None
        if rows is not None:
            changed = source[rows]
            target[rows] = _whiten_matrix(changed, out=changed.clone())
        elif source.shape[0] >= source.shape[1]:
            _whiten_matrix(source, out=target)
        else:
            _whiten_matrix(source.T, out=target.T)
    return result


def _changed_rows(matrix: torch.Tensor) -> torch.Tensor | None:
    """The indices of the rows that are not zero, or None if most rows are not."""
    if matrix[::SAMPLED_ROWS].any(dim=1).float().mean() > 0.5:
        return None
    return ((matrix.amax(dim=1) != 0) | (matrix.amin(dim=1) != 0)).nonzero()[:, 0]


def _whiten_matrix(matrix: torch.Tensor, *, out: torch.Tensor) -> torch.Tensor:
    """Whitens groups of columns. `out` must be a copy of `matrix`: groups that cannot be whitened are not written."""
    groups = math.ceil(matrix.shape[1] / WHITENED_COLUMNS)
    for columns, target in zip(matrix.tensor_split(groups, dim=1), out.tensor_split(groups, dim=1), strict=True):
        if (transform := _transform(columns)) is not None:
            torch.mm(columns, transform, out=target)
    return out


def _transform(columns: torch.Tensor) -> torch.Tensor | None:
    """The square matrix that whitens these columns from the right."""
    gram = _lower_gram(columns)
    mean = float(gram.diagonal().mean())
    if not torch.finfo(gram.dtype).tiny < mean < math.inf:  # nothing was learnt, or the codec will refuse it
        return None
    gram.div_(mean).diagonal().add_(DAMPING)  # before the decomposition, which converges badly in fp32 at a low rank
    try:
        damped, directions = torch.linalg.eigh(gram)
    except torch.linalg.LinAlgError:  # type: ignore[attr-defined]
        damped, directions = (part.float() for part in torch.linalg.eigh(gram.double()))
    squares, factors = damped.clamp_(min=DAMPING) - DAMPING, damped.rsqrt()
    factors *= (squares.sum() / (squares * factors**2).sum()).sqrt()
    transform: torch.Tensor = (directions * factors) @ directions.T
    return transform


def _lower_gram(columns: torch.Tensor) -> torch.Tensor:
    """`columns.T @ columns`, with zeros in most places above the diagonal, which `eigh` does not read."""
    width = columns.shape[1]
    gram = columns.new_zeros(width, width)
    for rows in torch.split(columns, ROWS_AT_ONCE):
        for start in range(0, width, GRAM_STRIP):
            end = start + GRAM_STRIP
            gram[start:end, :end].addmm_(rows[:, start:end].T, rows[:, :end])
    return gram
