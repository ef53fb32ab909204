"""Causal attention with dropout on a CPU, as GPT-2 has it.

torch has no fused kernel for that, and keeps 12 bytes for each head and pair of tokens, which is half of such a model's
activations. This keeps one byte, and computes the probabilities again in the backward pass. It is also faster, since
slices of queries skip most of the keys that they cannot see. It draws the same random numbers as torch.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from swarm.model.compute.grouped_attention import repeat_heads

SLICE_QUERIES = 64


def attend_with_dropout(query: Tensor, key: Tensor, value: Tensor, dropout: float, scale: float | None) -> Tensor:
    """Compute `scaled_dot_product_attention` with `is_causal`. The tensors are [rows, heads, length, size], and
    several heads may share their keys and values."""
    rows, heads, length, size = query.shape
    key, value = repeat_heads(key, heads), repeat_heads(value, heads)
    is_kept = query.new_empty((rows, heads, length, length), dtype=torch.bool).bernoulli_(1 - dropout)
    scaled = query.float() * (size**-0.5 if scale is None else scale)
    result: Tensor = _DropoutAttention.apply(  # type: ignore[no-untyped-call]
        scaled, key.float().contiguous(), value.float() / (1 - dropout), is_kept
    )
    return result.to(query.dtype)


def _probabilities(query: Tensor, key: Tensor) -> Iterator[tuple[slice, slice, Tensor]]:
    """Yield each slice of queries, the keys that it can see, and the probabilities between them."""
    length = query.shape[2]
    for start in range(0, length, SLICE_QUERIES):
        end = min(length, start + SLICE_QUERIES)
        scores = query[:, :, start:end] @ key[:, :, :end].mT
        scores[..., start:] += query.new_full((end - start, end - start), -torch.inf).triu(1)
        yield slice(start, end), slice(end), scores.softmax(3)


class _DropoutAttention(torch.autograd.Function):
    """The queries and the values are already scaled."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, is_kept: Tensor) -> Tensor:
        ctx.save_for_backward(query, key, value, is_kept)
        with torch.autocast("cpu", enabled=False):
            results = [
                probabilities.mul_(is_kept[:, :, queries, keys]) @ value[:, :, keys]
                for queries, keys, probabilities in _probabilities(query, key)
            ]
        return torch.cat(results, dim=2)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, is_kept = ctx.saved_tensors
        of_query, of_key, of_value = map(torch.zeros_like, (query, key, value))
        with torch.autocast("cpu", enabled=False):
            for queries, keys, probabilities in _probabilities(query, key):
                of_result = gradients[0][:, :, queries]
                weights = probabilities * is_kept[:, :, queries, keys]
                of_value[:, :, keys] += weights.mT @ of_result
                of_scores = weights.mul_(of_result @ value[:, :, keys].mT)
                of_scores.addcmul_(probabilities, of_scores.sum(3, keepdim=True), value=-1)
                of_query[:, :, queries] = of_scores @ key[:, :, keys]
                of_key[:, :, keys] += of_scores.mT @ query[:, :, queries]
        return of_query, of_key, of_value, None
