"""Computes packed rows for models that cannot separate their texts with a mask.

Recurrent, convolutional and linear-attention layers carry a state from one text to the next, and a custom mask would
replace a sliding window. For such models the decoder computes the texts of a packed batch separately: it groups them
by length, pads each group on the right, where padding is invisible to a causal model, and puts the hidden states back
in their places. Batches, losses and stages are the same as for any other model.

Padding takes memory, and some layers pad even the shortest text to a whole chunk. So graphs are kept only for as many
tokens as the rows have, and the blocks of the remaining groups are recomputed in the backward pass.
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel

from swarm.model.recompute import recomputing
from swarm.model.structure import longest_packed_row, structure_of

MAX_PADDING = 0.25
"""maximum share of padding in a group. Less padding means more groups, and each group needs a forward pass"""


class _Text(NamedTuple):
    places: torch.Tensor
    """indices of its tokens in the flattened batch"""
    is_own: torch.Tensor
    """false for a beginning that it shares with an earlier text, such as the prompt of two answers"""


def unpack_when_needed(model: PreTrainedModel) -> None:
    """Make the model compute the texts of a packed row separately if a mask cannot separate them. Idempotent."""
    longest = longest_packed_row(model)
    if longest is None:
        return
    embedding = model.get_input_embeddings()
    for module in model.modules():
        is_decoder = isinstance(module, PreTrainedModel) and module is not model and embedding in module.modules()
        if is_decoder and "forward" not in vars(module):
            forward = functools.partial(_forward, module, longest, structure_of(model).chunk_tokens)
            module.forward = functools.update_wrapper(forward, module.forward)


def _forward(decoder: Any, longest: int, chunk: int, *args: Any, **kwargs: Any) -> Any:
    mask: Any = kwargs.get("attention_mask")
    is_custom = isinstance(mask, torch.Tensor) and mask.ndim == 4 and mask.shape[2] == mask.shape[3] > longest
    texts = _causal_texts(mask) if is_custom and len(args) <= 1 and not mask.is_meta else None
    if not texts:
        return type(decoder).forward(decoder, *args, **kwargs)
    options = {key: value for key, value in kwargs.items() if key not in ("attention_mask", "position_ids")}
    if args:
        options["input_ids"] = args[0]
    key = "inputs_embeds" if options.get("input_ids") is None else "input_ids"
    rows, length = options[key].shape[:2]
    inputs, places, parts = options[key].flatten(0, 1), [], []
    room = planned_tokens = rows * _in_chunks(length, chunk)
    for group in _groups(texts, chunk, planned_tokens):
        index = pad_sequence([text.places for text in group], batch_first=True)
        room -= len(group) * _in_chunks(index.shape[1], chunk)
        with recomputing(decoder) if room < 0 and torch.is_grad_enabled() else contextlib.nullcontext():
            found = decoder(**{**options, key: inputs[index], "use_cache": False})
        is_own = pad_sequence([text.is_own for text in group], batch_first=True)
        places.append(index[is_own])
        parts.append(found[0][is_own])
    hidden = torch.cat(parts)
    hidden = hidden.new_zeros(len(inputs), hidden.shape[-1]).index_copy(0, torch.cat(places), hidden)
    hidden = hidden.view(rows, length, -1)
    return (hidden,) if isinstance(found, tuple) else type(found)(last_hidden_state=hidden)


def _causal_texts(mask: torch.Tensor) -> list[_Text] | None:
    """The texts that an additive mask [rows, 1, length, length] keeps apart, without the padding at the end of a row.
    None if one has a bidirectional prefix, which only a mask can express."""
    length, texts = mask.shape[-1], []
    sees_previous, sees_next = ((mask[:, 0].diagonal(offset, 1, 2) == 0).tolist() for offset in (-1, 1))
    for row, (previous, following) in enumerate(zip(sees_previous, sees_next, strict=True)):
        starts = [0, *(at for at, sees in enumerate(previous, 1) if not sees)]
        for start, end in zip(starts, [*starts[1:], length], strict=True):
            if start > 0 and end == length and all(following[start:]):
                continue  # padding is a segment whose tokens all see each other
            if any(following[start:end]):
                return None
            seen = (mask[row, 0, end - 1] == 0).nonzero()[:, 0]
            texts.append(_Text(row * length + seen, seen >= start))
    return texts


def _groups(texts: list[_Text], chunk: int, most_tokens: int) -> Iterator[list[_Text]]:
    """Texts of similar length, the longest first. Padded to whole chunks, a group has at most `most_tokens`."""
    group: list[_Text] = []
    tokens = 0
    for text in sorted(texts, key=lambda text: -len(text.places)):
        if group:
            longest = len(group[0].places)
            is_too_short = tokens + len(text.places) < (1 - MAX_PADDING) * longest * (len(group) + 1)
            if is_too_short or _in_chunks(longest, chunk) * (len(group) + 1) > most_tokens:
                yield group
                group, tokens = [], 0
        group.append(text)
        tokens += len(text.places)
    yield group


def _in_chunks(length: int, chunk: int) -> int:
    return length + -length % chunk
