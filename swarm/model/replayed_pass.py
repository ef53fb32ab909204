"""The forward and backward pass of a whole model, in the form that a CUDA graph can replay (compute/cuda_graphs.py).

The usual pass lets the texts of a microbatch decide which kernels run. Here they decide only the values of a few
tensors, which are padded to one of a few sizes.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch.nn import functional

from swarm.model.base.tables import activation_dtype
from swarm.model.chunked_loss import chunk_targets_of, has_chunked_loss, lm_head_loss, predicting_rows
from swarm.model.compute import compiled
from swarm.model.compute.compact_rows import avoids_square_masks, has_dropout
from swarm.model.compute.cuda_graphs import Graphs
from swarm.model.compute.packed_mask import are_causal_texts, text_lengths
from swarm.model.compute.segment_attention import (
    IGNORED,
    BatchLike,
    are_causal,
    mask_suffices,
    positions_of,
    targets_of,
)
from swarm.model.structure import structure_of
from swarm.model.support.balancing import is_balanced

TARGET_SIZES = 4
"""The targets are padded to one of this many sizes"""
FEWEST_TEXTS = 16
"""The number of texts is padded to a power of two, from this one on"""


def can_replay(model: Any, batch: BatchLike) -> bool:
    """Whether the batch has only causal texts, and the model computes them with the same kernels in every pass."""
    rows, length = batch.tokens.shape
    segments = batch.segments or [[(0, length)]] * rows
    rope = getattr(model.config.get_text_config(), "rope_parameters", None) or {}
    return (
        has_chunked_loss(model)
        and structure_of(model).takes_trees
        and avoids_square_masks(model)
        and rope.get("rope_type") not in ("dynamic", "longrope")  # these read the largest position from the GPU
        and not is_balanced(model)
        and not has_dropout(model)
        and are_causal_texts(segments)
        and all(size for row in segments for _, size in row)
        and mask_suffices(model, segments)
    )


class ReplayedPass:
    """Computes the cross-entropy and its gradient from `graphs`. `autocast` returns the context of the forward pass."""

    def __init__(self, graphs: Graphs, autocast: Callable[[], AbstractContextManager[object]]) -> None:
        self._graphs = graphs
        self._autocast = autocast
        self._addresses: list[int] = []
        self._sums: list[torch.Tensor] = []
        """The graphs add to these tensors, which become the gradients of the weights"""

    def __call__(self, model: Any, weights: Sequence[torch.Tensor], batch: BatchLike, total_count: int) -> torch.Tensor:
        """Return the batch's share of a mean loss over `total_count` targets, and add to the gradients of `weights`."""
        self._bind(weights)
        chunk = min(chunk_targets_of(model), math.ceil(batch.tokens.numel() / TARGET_SIZES))
        rows, ids = _padded_targets(batch, chunk)
        positions, starts = _padded_texts(batch)
        share = torch.tensor(len(ids) / total_count)

        def compute(*inputs: torch.Tensor) -> torch.Tensor:
            with self._autocast():
                loss = _loss(model, chunk, *inputs)
            torch._foreach_add_(self._sums, torch.autograd.grad(loss, weights))
            return loss.detach()

        name = batch.tokens.shape, bool(len(starts)), compiled.is_enabled()
        return self._graphs.run(name, compute, [batch.tokens, positions, starts, rows, ids, share])

    def _bind(self, weights: Sequence[torch.Tensor]) -> None:
        addresses = [weight.data_ptr() for weight in weights]
        if addresses != self._addresses:
            self._graphs.forget()
            self._addresses = addresses
            self._sums = [torch.empty_like(weight) for weight in weights]
        empty = []
        for weight, total in zip(weights, self._sums, strict=True):
            if (gradient := weight.grad) is None:
                empty.append(total)
            elif gradient is not total:  # an earlier microbatch of the step was not replayed
                total.copy_(gradient)
            weight.grad = total
        if empty:
            torch._foreach_zero_(empty)


def _loss(
    model: Any,
    chunk: int,
    tokens: torch.Tensor,
    positions: torch.Tensor,
    starts: torch.Tensor,
    rows: torch.Tensor,
    ids: torch.Tensor,
    share: torch.Tensor,
) -> torch.Tensor:
    if len(starts) and compiled.is_enabled():
        torch._dynamo.mark_dynamic(starts, 0)
    # A mask keeps transformers from building one. It is NaN, so that a model which reads it fails its trial.
    mask = torch.full((), torch.nan, dtype=activation_dtype(model), device=tokens.device)
    mask = mask.expand(len(tokens), 1, tokens.shape[1], tokens.shape[1])
    inputs = {"input_ids": tokens, "position_ids": positions, "attention_mask": mask, "text_starts": starts}
    hidden = model.base_model(**inputs, use_cache=False)[0].flatten(0, 1).index_select(0, rows)
    return lm_head_loss(model, hidden, ids, padded_chunk=chunk) * share


def _padded_targets(batch: BatchLike, chunk: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The flat positions that predict a target, and the ids of the targets. They fill whole chunks of the loss."""
    rows, ids = predicting_rows(targets_of(batch.tokens, batch.segments))
    multiple = chunk * math.ceil(batch.tokens.numel() / (TARGET_SIZES * chunk))
    padding = -len(ids) % multiple
    # Distinct positions keep the backward pass from adding all padding to one row, one term after the other.
    rows = torch.cat([rows, torch.arange(padding) % batch.tokens.numel()])
    return rows, functional.pad(ids, (0, padding), value=IGNORED)


def _padded_texts(batch: BatchLike) -> tuple[torch.Tensor, torch.Tensor]:
    """The position of each token in its text, and the flat starts of the texts, which are followed by empty texts.
    There are no starts if each row is one text."""
    if batch.segments is None or are_causal(batch.segments):
        return torch.arange(batch.tokens.shape[1])[None], torch.empty(0, dtype=torch.int32)
    lengths = text_lengths(batch.segments)
    count = max(FEWEST_TEXTS, 1 << (len(lengths) - 1).bit_length())
    lengths += [0] * (count - len(lengths))
    return positions_of(batch.segments), torch.tensor([0, *itertools.accumulate(lengths)], dtype=torch.int32)
