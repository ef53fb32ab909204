"""Attention over token trees (token_tree.py): each node sees itself and its ancestors.

Most of such a mask is empty. Where it pays, attention is computed in blocks of consecutive nodes, each against its own
keys and those of its ancestors only.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch.nn.functional import scaled_dot_product_attention

from swarm.model.compute.packed_mask import GPU_MEAN_TEXT, MEAN_TEXT, with_attention
from swarm.model.compute.token_tree import TokenTree

MAX_PAIRS_SHARE = 0.6
"""blocks are used if they leave at most this share of all pairs of query and key"""
MAX_KEY_COPIES = 2
"""blocks are not used if they would need more keys than this for each node, since those are kept for the backward"""


class _Block(NamedTuple):
    row: int
    start: int
    end: int
    ancestors: list[int]
    """the nodes before `start` that the block sees"""
    is_chain: bool

    @property
    def keys(self) -> list[int]:
        return [*self.ancestors, *range(self.start, self.end)]


def tree_mask(trees: Sequence[TokenTree], ends: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """The additive mask [rows, 1, length, length] of trees of one length. `ends`: theirs [rows, length], on the device
    of the model."""
    rows, length = ends.shape
    order = torch.arange(length, device=ends.device)
    hides = (order[None, :] > order[:, None]) | (ends[:, None, :] <= order[:, None])
    mask = torch.zeros(hides.shape, dtype=dtype, device=ends.device).masked_fill_(hides, torch.finfo(dtype).min)
    fewest = MEAN_TEXT if ends.is_cpu else GPU_MEAN_TEXT
    blocks = [block for row, tree in enumerate(trees) for block in _blocks(row, tree, fewest)]
    keys = [block.row * length + key for block in blocks for key in block.keys]
    pairs = sum((block.end - block.start) * len(block.keys) for block in blocks)
    if pairs > MAX_PAIRS_SHARE * mask.numel() or len(keys) > MAX_KEY_COPIES * rows * length:
        return mask[:, None]
    index = torch.tensor(keys).to(ends.device, non_blocking=True)
    masks = [
        None if block.is_chain else mask[block.row, block.start:block.end].index_select(1, own % length)
        for block, own in zip(blocks, torch.split(index, [len(block.keys) for block in blocks]), strict=True)
    ]
    sizes = [(block.end - block.start, len(block.keys)) for block in blocks]
    attend = functools.partial(_attend_in_blocks, sizes, masks, index if len(keys) > rows * length else None)
    return with_attention(mask[:, None], attend)


def _blocks(row: int, tree: TokenTree, fewest: int) -> list[_Block]:
    """Blocks that begin where a branch does, with at least `fewest` nodes each, except for the last."""
    depths, starts = tree.depths, [0]
    for node in range(1, len(depths)):
        if depths[node] <= depths[node - 1] and node - starts[-1] >= fewest:
            starts.append(node)
    return [
        _Block(
            row, start, end, [node for node in range(start if depths[start] else 0) if tree.ends[node] > start],
            is_chain=depths[start:end] == list(range(end - start)),
        ) for start, end in zip(starts, [*starts[1:], len(depths)], strict=True)
    ]


def _attend_in_blocks(
    sizes: list[tuple[int, int]], masks: list[torch.Tensor | None], index: torch.Tensor | None,
    tensors: Sequence[torch.Tensor], options: dict[str, Any],
) -> torch.Tensor:
    """`sizes`: (queries, keys) of each block. `masks`: None for a causal block. `index`: the keys of all blocks, or
    None if each has only its own. `tensors`: queries, keys and values [rows, heads, length, size]."""
    queries, *others = (tensor.transpose(1, 2).flatten(0, 1) for tensor in tensors)
    if index is not None:
        others = [tensor.index_select(0, index) for tensor in others]
    num_queries, num_keys = zip(*sizes, strict=True)
    parts = [
        torch.split(tensor[None].transpose(1, 2), list(lengths), dim=2)
        for tensor, lengths in zip((queries, *others), (num_queries, num_keys, num_keys), strict=True)
    ]
    found = [
        scaled_dot_product_attention(*block, attn_mask=mask, is_causal=mask is None, **options).transpose(1, 2)
        for mask, *block in zip(masks, *parts, strict=True)
    ]
    return torch.unflatten(torch.cat(found, dim=1)[0], 0, (len(tensors[0]), -1)).transpose(1, 2)
