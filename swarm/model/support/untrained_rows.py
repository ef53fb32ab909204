"""Finds tokens that a model was never trained on, by reading a few rows of its checkpoint.

Such a token never occurred in training. In the embedding its row has decayed to almost zero, or still has the value
that all new rows were given. In the head it has received the same gradient as all other unused tokens, so their rows
are almost equal. (Land and Bartolo 2024, https://arxiv.org/abs/2405.05417)
"""

import bisect
from collections.abc import Collection, Sequence
from typing import Any

import torch

from swarm.model.skeleton import Skeleton
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, read_stored, stored_names

WINDOW_ROWS = 64
"""The number of rows that are read at a time. Unused tokens are neighbors of each other, or at the end of the
vocabulary"""
TAIL_PROBES = 4
"""The number of tokens that are tested together, since a vocabulary also has single untrained ones"""
CLOSE = 0.1
"""The distance to zero or to another row below which a row counts as untrained, relative to that of ordinary tokens.
The chat markers of SmolLM2-135M-Instruct, which were learned late and do work, lie between 0.1 and 0.3"""


def untrained_tokens(checkpoint: SafetensorsCheckpoint, whole: Skeleton, candidates: Collection[int]) -> list[int]:
    """The candidates whose row in the embedding or in the head is untrained. Raises ConfigError and NetworkError."""
    model: Any = whole.model
    ends = (model.get_input_embeddings(), model.get_output_embeddings())
    stored = stored_names(checkpoint, model)
    found: set[int] = set()
    for name, layer in model.named_modules():
        if layer in ends and (keys := stored.get(f"{name}.weight")):  # the files of a tied model have only one
            rows = len(layer.weight)
            tokens = [token for token in candidates if token < rows]
            is_embedding_only = layer is ends[0] and whole.tied is None
            found |= _untrained(checkpoint, keys[0], tokens, rows=rows, may_vanish=is_embedding_only)
    return sorted(found)


def untrained_tail(checkpoint: SafetensorsCheckpoint, whole: Skeleton, tokens: Sequence[int]) -> list[int]:
    """The untrained tokens at the end of the ascending `tokens`, as `resize_token_embeddings` leaves them. A binary
    search finds the first, so that few rows are downloaded."""

    def is_in_tail(index: int) -> bool:
        probes = {*tokens[index :: max(1, (len(tokens) - index) // TAIL_PROBES)]}
        return len(untrained_tokens(checkpoint, whole, probes)) == len(probes)

    if len(tokens) < TAIL_PROBES or not is_in_tail(len(tokens) - TAIL_PROBES):
        return []
    return list(tokens[bisect.bisect_left(range(len(tokens)), True, key=is_in_tail) :])


def _untrained(
    checkpoint: SafetensorsCheckpoint, key: str, tokens: list[int], *, rows: int, may_vanish: bool
) -> set[int]:
    def read(start: int) -> torch.Tensor:
        return read_stored(checkpoint, key, slice(start, min(rows, start + WINDOW_ROWS))).float()

    starts = sorted({token // WINDOW_ROWS * WINDOW_ROWS for token in (*tokens, max(0, rows - WINDOW_ROWS), rows - 1)})
    ids = [token for start in starts for token in range(start, min(rows, start + WINDOW_ROWS))]
    index_of = {token: index for index, token in enumerate(ids)}
    nearby = torch.cat([read(start) for start in starts])
    ordinary = read(rows // 4)
    usual_distance = _nearest(ordinary, ordinary).median()
    usual_norm = ordinary.norm(dim=1).median()
    own = nearby[[index_of[token] for token in tokens]]
    is_untrained = _nearest(own, nearby) < CLOSE * usual_distance
    if may_vanish:
        is_untrained |= own.norm(dim=1) < CLOSE * usual_norm
    return {token for token, verdict in zip(tokens, is_untrained.tolist(), strict=True) if verdict}


def _nearest(some: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """The distance of each of `some`, which are among `rows`, to the nearest other row."""
    return torch.cdist(some, rows).kthvalue(min(2, len(rows)), dim=1).values
