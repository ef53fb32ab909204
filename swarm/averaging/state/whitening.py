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
"""at most so many are whitened together, so that the time for a value does not grow with the model's width"""
ROWS_AT_ONCE = 2048
DAMPING = 0.01
"""added to each squared singular value, as a share of their mean: directions in which nothing was learnt stay small"""


def is_whitened(run: RunConfig, tokens: int, history: ContributorHistory) -> bool:
    """Whether contributions are whitened in the round that follows a state with these tokens and contributors."""
    if run.averaging.adaptive:
        return scaling.whitens(history)
    return run.averaging.whiten and not is_last_round(run, tokens)  # which is a plain average


def whitened(layout: FragmentLayout, values: torch.Tensor) -> torch.Tensor:
    """A copy of `values`, fp32 [numel], in which the matrices are whitened."""
    values = values.clone()
    for _, matrix in layout.views(values):
        if matrix.dim() == 2:
            tall = matrix if matrix.shape[0] >= matrix.shape[1] else matrix.T
            for columns in tall.tensor_split(math.ceil(tall.shape[1] / WHITENED_COLUMNS), dim=1):
                _whiten_columns(columns)
    return values


def _whiten_columns(tall: torch.Tensor) -> None:
    gram = tall.T @ tall
    mean = float(gram.diagonal().mean())
    if not torch.finfo(gram.dtype).tiny < mean < math.inf:  # nothing was learnt, or the codec will refuse it
        return
    squares, directions = torch.linalg.eigh(gram.double() / mean)  # in fp32 it may not converge at a low rank
    factors = (squares.clamp_(min=0) + DAMPING).rsqrt()
    factors *= (squares.sum() / (squares * factors**2).sum()).sqrt()
    transform = (directions * factors).float() @ directions.T.float()
    for rows in torch.split(tall, ROWS_AT_ONCE):
        rows.copy_(rows @ transform)
