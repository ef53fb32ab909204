"""Initial values of the rows that a run adds to a pretrained embedding and LM head (`model.new_rows`).

Each new row is the mean of a few old ones. Its logit is then the mean of their logits, so the model's predictions
hardly change. With the mean of all rows, the new tokens would be
indistinguishable at first. Peers compare digests of the result, so it uses only operations that are rounded alike on
any hardware.
"""

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.model.weights.stored_tensor import StoredTensor

MIXED_ROWS = 8
ROW_MULTIPLE = 64
"""GPUs multiply matrices faster if their sizes are multiples of this"""


def further_token_tables(model: PreTrainedModel) -> list[str]:
    """The names of the tables besides the embedding that have a row for each token, such as that of Gemma 4 E2B."""
    first = model.get_input_embeddings()
    rows = model.config.get_text_config().vocab_size
    tables = ((name, one) for name, one in model.named_modules() if isinstance(one, nn.Embedding) and one is not first)
    return [name for name, table in tables if len(table.weight) == rows]


def with_new_rows(table: torch.Tensor, count: int) -> torch.Tensor:
    """Append `count` rows to a matrix [vocabulary, width] or a bias [vocabulary], in its dtype."""
    if table.ndim == 1:  # as `resize_token_embeddings` does, since an exported adapter does not store the bias
        return torch.cat([table, table.new_full((count,), math.fsum(table.tolist()) / len(table))])
    return torch.cat([table, _mixed_rows(table.__getitem__, table.shape, count).to(table.dtype)])


def with_new_stored_rows(table: StoredTensor, count: int) -> StoredTensor:
    """Append `count` new rows to a matrix that stays in its file."""
    width = table.shape[1]
    rows = _mixed_rows(lambda row: table.read(row * width, (row + 1) * width), table.shape, count)
    return table._replace(appended=rows.view(-1))


def _mixed_rows(read_row: Callable[[int], torch.Tensor], shape: tuple[int, ...], count: int) -> torch.Tensor:
    total = torch.zeros(count, *shape[1:])
    for rows in np.random.RandomState(0).randint(shape[0], size=(MIXED_ROWS, count), dtype=np.int64):
        for target, row in zip(total, rows.tolist(), strict=True):
            target.add_(read_row(row))
    return total / MIXED_ROWS
