"""Attention over token trees (token_tree.py): each node sees itself and its ancestors.

Most of such a mask is empty. If it is faster, attention is computed in blocks of consecutive nodes, each against its
own keys and those of its ancestors only, and the square mask is not built.
"""

import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch.nn.functional import scaled_dot_product_attention

from swarm.model.compute.packed_mask import GPU_MEAN_TEXT, MEAN_TEXT, lazy_mask, widened_mask
from swarm.model.compute.token_tree import TokenTree

MAX_PAIRS_SHARE = 0.6
"""blocks are used only if they compute at most this share of all query-key pairs"""
MAX_KEY_COPIES = 2
"""limit on the keys per node that blocks may need, since these keys are saved for the backward pass"""


class _Block(NamedTuple):
    """Consecutive nodes whose attention is computed together. Nodes are numbered across all rows."""

    queries: range
    keys: list[range]
    """the ancestors that it sees, then the block itself"""
    is_chain: bool


def tree_mask(
    trees: Sequence[TokenTree], ends: torch.Tensor, dtype: torch.dtype, *, most_values: int
) -> torch.Tensor | None:
    """The additive mask [rows, 1, length, length] of trees of one length. `ends`: theirs [rows, length], on the device
    of the model. None if it would take more than `most_values`, both as a square and in blocks."""
    length = ends.shape[1]
    order = torch.arange(length, device=ends.device)

    def square_mask() -> torch.Tensor:
        return _additive_mask(order, order, ends, dtype)[:, None]

    fewest = MEAN_TEXT if ends.is_cpu else GPU_MEAN_TEXT
    blocks = [block for row, tree in enumerate(trees) for block in _blocks(tree, row * length, fewest)]
    keys = [sum(map(len, block.keys)) for block in blocks]
    pairs = sum(len(block.queries) * count for block, count in zip(blocks, keys, strict=True))
    masked = sum(len(block.queries) * count for block, count in zip(blocks, keys, strict=True) if not block.is_chain)
    square, has_few_keys = length * ends.numel(), sum(keys) <= MAX_KEY_COPIES * ends.numel()
    if square <= most_values and (pairs > MAX_PAIRS_SHARE * square or not has_few_keys):
        return square_mask()
    if masked > most_values or not has_few_keys:
        return None

    def mask_of(block: _Block) -> torch.Tensor:
        row = block.queries.start // length
        spans = [order[span.start - row * length : span.stop - row * length] for span in block.keys]
        seen = torch.cat(spans)
        return _additive_mask(spans[-1], seen, ends[row].index_select(0, seen), dtype)

    masks = [None if block.is_chain else mask_of(block) for block in blocks]
    return lazy_mask(ends.shape, dtype, ends.device, square_mask, functools.partial(_attend_in_blocks, blocks, masks))


def _additive_mask(queries: torch.Tensor, keys: torch.Tensor, ends: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """[..., queries, keys] for nodes with these indices in their row. `ends`: those of the keys [..., keys]."""
    hides = (keys > queries[:, None]) | (ends[..., None, :] <= queries[:, None])
    return torch.zeros(hides.shape, dtype=dtype, device=ends.device).masked_fill_(hides, torch.finfo(dtype).min)


def _blocks(tree: TokenTree, first: int, fewest: int) -> Iterator[_Block]:
    """Blocks that begin where a branch does, with at least `fewest` nodes each, except for the last. `first`: the
    number of the tree's first node."""
    depths, starts = tree.depths, [0]
    for node in range(1, len(depths)):
        if depths[node] <= depths[node - 1] and node - starts[-1] >= fewest:
            starts.append(node)
    for start, end in itertools.pairwise([*starts, len(depths)]):
        keys: list[range] = []
        for node in (first + node for node in range(start if depths[start] else 0) if tree.ends[node] > start):
            keys.append(range(keys.pop().start if keys and keys[-1].stop == node else node, node + 1))
        queries = range(first + start, first + end)
        yield _Block(queries, [*keys, queries], is_chain=depths[start:end] == list(range(end - start)))


def _attend_in_blocks(
    blocks: list[_Block], masks: list[torch.Tensor | None], tensors: Sequence[torch.Tensor], options: dict[str, Any]
) -> torch.Tensor:
    """`masks`: None for a causal block. `tensors`: queries, keys and values [rows, heads, length, size]."""
    queries, keys, values = (tensor.transpose(1, 2).flatten(0, 1)[None].transpose(1, 2) for tensor in tensors)
    parts = zip(
        masks,
        torch.split(queries, [len(block.queries) for block in blocks], dim=2),
        _keys_of(blocks, keys),
        _keys_of(blocks, values),
        strict=True,
    )
    found = [
        scaled_dot_product_attention(
            query, key, value, attn_mask=widened_mask(mask, query), is_causal=mask is None, **options
        ).transpose(1, 2)
        for mask, query, key, value in parts
    ]
    return torch.unflatten(torch.cat(found, dim=1).squeeze(0), 0, (len(tensors[0]), -1)).transpose(1, 2)


def _keys_of(blocks: list[_Block], keys: torch.Tensor) -> Iterator[torch.Tensor]:
    """Each block's part of the keys or values [1, heads, nodes, size]. They are split once and joined again, since the
    backward pass of a slice or an index would fill a tensor of the full size for each block."""
    cuts = sorted({cut for block in blocks for span in block.keys for cut in (span.start, span.stop)})
    pieces = torch.split(keys, [end - start for start, end in itertools.pairwise(cuts)], dim=2)
    numbers = {cut: number for number, cut in enumerate(cuts)}
    for block in blocks:
        own = [piece for span in block.keys for piece in pieces[numbers[span.start] : numbers[span.stop]]]
        yield own[0] if len(own) == 1 else torch.cat(own, dim=2)
