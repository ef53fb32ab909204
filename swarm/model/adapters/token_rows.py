"""Trainable rows in a frozen embedding and LM head, for tokens that the base model was never trained on.

A base model often has chat markers whose rows are equal to those of other unused tokens. No adapter in the blocks can
make it prefer one of them, so it could never end an answer. The trained rows replace the frozen ones, as with PEFT's
`trainable_token_indices`. The layers keep their class and their `weight`.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from swarm.model.compute.fp32_parts import precision_of

PARAMETER = "token_rows"


def add_token_rows(layer: Any, tokens: Sequence[int]) -> None:
    """Add trainable rows to an embedding or LM head. Call `reset_token_rows` to initialize them."""
    layer.token_ids = tuple(tokens)
    layer.is_enabled = True
    layer.token_rows = nn.Parameter(torch.zeros(len(tokens), layer.weight.shape[1], device=layer.weight.device))
    layer.register_forward_hook(_embed if isinstance(layer, nn.Embedding) else _predict)


def has_token_rows(layer: nn.Module) -> bool:
    return PARAMETER in layer._parameters


def trained_rows(layer: Any) -> tuple[torch.Tensor, torch.Tensor] | None:
    """(token ids [n], their rows [n, width]); None if the layer has none, or if adapters are off."""
    if not has_token_rows(layer) or not layer.is_enabled:
        return None
    return _on_device(layer.token_ids, layer.token_rows.device), layer.token_rows


@functools.cache
def _on_device(ids: tuple[int, ...], device: torch.device) -> torch.Tensor:
    """A copy in each pass would wait for the GPU, which a CUDA graph does not allow."""
    with torch.inference_mode(False):
        return torch.tensor(ids, device=device)


def logit_shift(lm_head: Any, hidden: torch.Tensor) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """The ids [n] of the trained tokens, and what their rows add to the logits [..., n], for code that reads
    `lm_head.weight`."""
    if (trained := trained_rows(lm_head)) is None:
        return None, None
    ids, rows = trained
    frozen = lm_head.weight[ids.to(lm_head.weight.device)].to(rows.device)  # a streamed head is in main memory
    return ids, functional.linear(hidden, (rows - frozen).to(hidden.dtype))


def reset_token_rows(layer: Any) -> None:
    if not layer.token_rows.is_meta and not layer.weight.is_meta:
        with torch.no_grad():
            layer.token_rows.copy_(layer.weight[list(layer.token_ids)])


def merged_table(layer: Any) -> torch.Tensor:
    """A copy of the layer's `weight` with the trained rows, fp32 on the CPU."""
    table: torch.Tensor = layer.weight.detach().to("cpu", torch.float32, copy=True)
    table[list(layer.token_ids)] = layer.token_rows.detach().to("cpu", torch.float32)
    return table


def merge_token_rows(layer: Any) -> None:
    """Merge the trained rows into `weight` and remove the hooks, in place."""
    layer.weight = nn.Parameter(merged_table(layer))
    del layer.token_rows, layer.token_ids, layer.is_enabled
    for key in [key for key, hook in layer._forward_hooks.items() if hook in (_embed, _predict)]:
        del layer._forward_hooks[key]


def _embed(layer: Any, inputs: tuple[torch.Tensor, ...], outputs: torch.Tensor) -> torch.Tensor:
    if (trained := trained_rows(layer)) is None:
        return outputs
    ids, order = trained[0].sort()  # comparing all pairs would take gigabytes for a merged vocabulary
    place = torch.searchsorted(ids, inputs[0].contiguous()).clamp(max=len(ids) - 1)
    is_trained = ids[place] == inputs[0]
    index = order[place]
    rows = functional.embedding(index, trained[1]) * getattr(layer, "embed_scale", 1.0)  # Gemma scales its embeddings
    return torch.where(is_trained[..., None], rows.to(outputs.dtype), outputs)


def _predict(layer: Any, inputs: tuple[torch.Tensor, ...], logits: torch.Tensor) -> torch.Tensor:
    if (trained := trained_rows(layer)) is None:
        return logits
    ids, rows = trained
    with precision_of(layer, inputs[0]) as hidden:
        bias = None if layer.bias is None else layer.bias[ids].to(hidden.dtype)
        return logits.index_copy(-1, ids, functional.linear(hidden, rows.to(hidden.dtype), bias).to(logits.dtype))
