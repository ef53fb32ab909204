"""Initial values of the rows that a run adds to a pretrained embedding and LM head (`model.new_rows`).

Each new row is the mean of a few old ones. Its logit is then the mean of their logits, so the model's predictions
hardly change. With the mean of all rows, the new tokens would be
indistinguishable at first. Peers compare digests of the result, so it uses only operations that are rounded alike on
any hardware.
"""

from __future__ import annotations

import math

import numpy as np
import torch

MIXED_ROWS = 8
ROW_MULTIPLE = 64
"""GPUs multiply matrices faster if their sizes are multiples of this"""


def with_new_rows(table: torch.Tensor, count: int) -> torch.Tensor:
    """Append `count` rows to a matrix [vocabulary, width] or a bias [vocabulary], in its dtype."""
    if table.ndim == 1:  # as `resize_token_embeddings` does, since an exported adapter does not store the bias
        return torch.cat([table, table.new_full((count,), math.fsum(table.tolist()) / len(table))])
    total = torch.zeros(count, *table.shape[1:])
    for rows in np.random.RandomState(0).randint(len(table), size=(MIXED_ROWS, count), dtype=np.int64):
        total += table[torch.from_numpy(rows)]
    return torch.cat([table, (total / MIXED_ROWS).to(table.dtype)])
