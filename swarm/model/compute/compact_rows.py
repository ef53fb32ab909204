"""Computes the final hidden states at chosen positions of packed rows, and skips work that they do not depend on.

Each row becomes its prefix tree (token_tree.py), so a shared system prompt is computed once and padding not at all. The
last block's MLP runs only at the chosen positions. Results and gradients are those of the full rows, up to rounding.
Parts of a model exchange full rows, and convert them to trees and back (`as_trees`).
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn

from swarm.host.hardware.device import copies_async
from swarm.model.base.tables import activation_dtype
from swarm.model.compute.fp32_parts import is_fp32_part
from swarm.model.compute.packed_mask import MASK_KEYS, are_causal_texts, takes_one_call
from swarm.model.compute.segment_attention import IGNORED, Segments, has_forks, mask_suffices, targets_of
from swarm.model.compute.token_tree import TokenTree, build_token_tree, with_ancestors
from swarm.model.compute.tree_attention import tree_mask
from swarm.model.fragments import find_blocks
from swarm.model.recompute import is_compiled
from swarm.model.structure import structure_of
from swarm.model.support.balancing import is_balanced

FULL_ROWS_SHARE = 0.8
"""if this share of the tokens is predicted, as in plain text, flash attention over full rows replaces trees"""
GPU_LENGTH_MULTIPLE = 8
"""fused attention on a GPU copies a mask whose rows are not aligned"""
METAL_LENGTH_MULTIPLE = 64
"""torch compiles and keeps a Metal graph for each shape, so there should be few shapes"""


def compact_hidden_states(
    model: Any, tokens: torch.Tensor, segments: Segments | None, positions: torch.Tensor
) -> torch.Tensor | None:
    """The final hidden states [positions, width] of a whole model, or None if it must compute the full rows.

    `tokens`: [rows, length]; `positions`: ascending indices into the flattened tokens. Both are on the CPU.
    """
    if segments is None or (trees := token_trees(model, tokens, segments, positions)) is None:
        return None
    if (inputs := _tree_inputs(model, trees, tokens, segments, model.device, activation_dtype(model))) is None:
        return None
    nodes = _flat_nodes(trees, inputs)
    block = model.get_submodule(find_blocks(model)[0])[-1]
    # a block that is recomputed would run again in the backward pass, without the hooks
    is_recomputed = "forward" in vars(block) or is_fp32_part(block)
    is_trimmed = hasattr(block, "mlp") and not is_recomputed and model.device.type != "mps"
    with _only_at(block.mlp, _on_device(model.device, sorted(set(nodes)))) if is_trimmed else nullcontext():
        hidden: torch.Tensor = model.base_model(use_cache=False, **inputs)[0]
    return hidden.flatten(0, 1).index_select(0, _on_device(model.device, nodes))


@contextmanager
def as_trees(
    model: Any, tokens: torch.Tensor, segments: Segments | None, device: torch.device, dtype: torch.dtype
) -> Iterator[bool]:
    """Makes the base model of a stage compute rows as their trees, and yields whether that is possible. If so, the
    model needs no mask or positions. Inputs and outputs keep the shape of the rows; outputs that no prediction depends
    on are zero. `device` and `dtype` are those of the hidden states."""
    if segments is None or not are_causal_texts(segments):
        yield False
        return
    used: list[int] = []
    for row, targets in enumerate(targets_of(tokens, segments)):
        predicting = (targets[1:] != IGNORED).nonzero()[:, 0].tolist()
        used += [row * len(targets) + token for token in with_ancestors(segments[row], predicting)]
    trees = token_trees(model, tokens, segments, torch.tensor(used), device)
    if trees is None or (inputs := _tree_inputs(model, trees, tokens, segments, device, dtype)) is None:
        yield False
        return
    flat_nodes = _flat_nodes(trees, inputs)
    positions, nodes = _on_device(device, [used, flat_nodes])
    copies = Counter(flat_nodes)
    shares = _on_device(device, [[1 / copies[node]] for node in flat_nodes])
    shape = inputs["input_ids"].shape

    def gather(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        if (rows := kwargs.get("inputs_embeds")) is None:
            return args, kwargs | inputs
        # The copies of a node are equal. Their mean gives each of them a gradient, which spot checks compare by token.
        hidden = shares.new_zeros(shape.numel(), rows.shape[2])
        hidden = hidden.index_add(0, nodes, rows.flatten(0, 1).index_select(0, positions) * shares)
        return args, kwargs | inputs | {"input_ids": None, "inputs_embeds": hidden.to(rows.dtype).view(*shape, -1)}

    def scatter(_: nn.Module, __: Any, output: Any) -> None:
        hidden = output[0][0] if isinstance(output[0], tuple) else output[0]  # a skipped block returns a tuple
        rows = hidden.new_zeros(tokens.numel(), hidden.shape[2])
        rows = rows.index_copy(0, positions, hidden.flatten(0, 1).index_select(0, nodes))
        output.last_hidden_state = rows.view(*tokens.shape, -1)

    base = model.base_model
    with base.register_forward_pre_hook(gather, with_kwargs=True), base.register_forward_hook(scatter):
        yield True


def token_trees(
    model: Any, tokens: torch.Tensor, segments: Segments, positions: torch.Tensor, device: torch.device | None = None
) -> list[TokenTree] | None:
    """The tree of each row that has one of the positions, or None if the model must compute the full rows."""
    length = tokens.shape[1]
    if not len(positions) or not are_causal_texts(segments) or not _takes_trees(model, segments, length):
        return None
    if takes_one_call(segments, device or model.device) and _target_share(tokens, segments) >= FULL_ROWS_SHARE:
        return None
    needed: list[list[int]] = [[] for _ in segments]
    for position in positions.tolist():
        needed[position // length].append(position % length)
    return [build_token_tree(*row) for row in zip(tokens.tolist(), segments, needed, strict=True) if row[2]]


def avoids_square_masks(model: Any) -> bool:
    """Whether the model passes a `PackedMask` to its attention as it is, for packed rows within its window."""
    return structure_of(model).passes_masks_on and model.config._attn_implementation == "sdpa"


def _flat_nodes(trees: list[TokenTree], inputs: dict[str, Any]) -> list[int]:
    """The requested nodes of all trees, as indices into the flattened `inputs`."""
    return [row * inputs["input_ids"].shape[1] + node for row, tree in enumerate(trees) for node in tree.nodes]


def _tree_inputs(
    model: Any,
    trees: list[TokenTree],
    tokens: torch.Tensor,
    segments: Segments,
    device: torch.device,
    dtype: torch.dtype,
) -> dict[str, Any] | None:
    """The arguments of a forward pass over the trees of these rows; None if their mask would be too large."""
    length = tokens.shape[1]
    longest = max(len(tree.ids) for tree in trees)
    if device.type != "cpu":
        multiple = METAL_LENGTH_MULTIPLE if device.type == "mps" else GPU_LENGTH_MULTIPLE
        longest = min(length, longest + -longest % multiple)
    # the plan has room for square masks of forks. Full rows without them need none, however long they are
    keys = length if has_forks(segments) or not avoids_square_masks(model) else min(length, MASK_KEYS)
    padded = [tree.padded(longest) for tree in trees]
    columns = [[getattr(tree, key) for tree in padded] for key in ("ids", "depths", "ends")]
    ids, depths, ends = _on_device(device, columns)
    if all(tree.is_chain for tree in trees):
        return {"input_ids": ids, "attention_mask": None, "position_ids": None}
    mask = tree_mask(padded, ends, dtype, most_values=tokens.numel() * keys)
    return None if mask is None else {"input_ids": ids, "attention_mask": mask, "position_ids": depths}


def _on_device(device: torch.device, values: list[Any]) -> torch.Tensor:
    return torch.tensor(values).to(device, non_blocking=copies_async(device))


@contextmanager
def _only_at(module: nn.Module, index: torch.Tensor) -> Iterator[None]:
    """Makes a position-wise module compute only the tokens in `index`, and return zeros for the others."""
    shapes: list[torch.Size] = []

    def select(_: nn.Module, args: tuple[torch.Tensor]) -> torch.Tensor:
        shapes.append(args[0].shape)
        return args[0].flatten(0, 1).index_select(0, index)[None]

    def scatter(_: nn.Module, __: Any, output: torch.Tensor) -> torch.Tensor:
        shape = shapes.pop()
        return output.new_zeros(shape).flatten(0, 1).index_copy(0, index, output[0]).view(shape)

    with module.register_forward_pre_hook(select), module.register_forward_hook(scatter):
        yield


def _target_share(tokens: torch.Tensor, segments: Segments) -> float:
    return sum(length - abs(prefix) for row in segments for prefix, length in row) / tokens.numel()


def _takes_trees(model: Any, segments: Segments, length: int) -> bool:
    config = model.config.get_text_config()
    rope = getattr(config, "rope_parameters", None) or {}
    # these kinds of rotary tables change with the largest position in a batch, once that exceeds their original size
    is_rescaled = rope.get("rope_type") in ("dynamic", "longrope") and length > rope.get(
        "original_max_position_embeddings", config.max_position_embeddings
    )
    return (
        structure_of(model).takes_trees
        and not is_rescaled
        and mask_suffices(model, segments)
        and not is_balanced(model)  # its loss counts all tokens of each row
        and not is_compiled(model)  # each new length would be compiled again
        and not (model.training and has_dropout(model))  # texts would share its random numbers
    )


def has_dropout(model: nn.Module) -> bool:
    """Dropout may be turned off later, but never on. Searching each time would be a tenth of a GPU's small step."""
    if getattr(model, "_may_have_dropout", True):
        vars(model)["_may_have_dropout"] = any(
            isinstance(value, float) and value > 0 and (isinstance(module, nn.Dropout) or "drop" in name)
            for module in model.modules()
            for name, value in vars(module).items()
        )
    return bool(model._may_have_dropout)
