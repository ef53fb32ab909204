"""Computes packed rows for models that cannot separate their texts with a mask.

Recurrent, convolutional and linear-attention layers carry a state from one text to the next, and a custom mask would
replace a sliding window that is shorter than a text. Then the decoder computes the texts of a packed batch separately:
it groups them by length, pads each group on the right, where padding is invisible to a causal model, and puts the
hidden states back in their places. Batches, losses and stages are the same as for any other model.

Padding takes memory, and some layers pad even the shortest text to a whole chunk. So graphs are kept only for as many
tokens as the rows have, and the blocks of the remaining groups are recomputed in the backward pass.
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch
from transformers import PreTrainedModel

from swarm.host.hardware.device import copies_async
from swarm.model.compute.packed_mask import are_causal_texts
from swarm.model.compute.segment_attention import Text, mask_suffices, texts_of
from swarm.model.recompute import recomputing
from swarm.model.structure import longest_packed_row, structure_of

MAX_PADDING = 0.25
"""The maximum share of padding in a group. Less padding means more groups, and each group needs a forward pass"""


def unpack_when_needed(model: PreTrainedModel) -> None:
    """Make the model compute the texts of a packed row separately if a mask cannot separate them. Idempotent."""
    if longest_packed_row(model) is None:
        return
    embedding = model.get_input_embeddings()
    for module in model.modules():
        is_decoder = isinstance(module, PreTrainedModel) and module is not model and embedding in module.modules()
        if is_decoder and "forward" not in vars(module):
            module.forward = functools.update_wrapper(functools.partial(_forward, model, module), module.forward)


def _forward(model: Any, decoder: Any, *args: Any, **kwargs: Any) -> Any:
    segments = getattr(kwargs.get("attention_mask"), "segments", None)
    # Only a mask can express a bidirectional prefix.
    if segments is None or len(args) > 1 or not are_causal_texts(segments) or mask_suffices(model, segments):
        return type(decoder).forward(decoder, *args, **kwargs)
    options = {key: value for key, value in kwargs.items() if key not in ("attention_mask", "position_ids")}
    if args:
        options["input_ids"] = args[0]
    key = "inputs_embeds" if options.get("input_ids") is None else "input_ids"
    rows, length = options[key].shape[:2]
    inputs = options[key].flatten(0, 1)
    places = []
    parts = []
    chunk = structure_of(model).chunk_tokens
    room = planned_tokens = rows * _in_chunks(length, chunk)
    for group in _groups(texts_of(segments), chunk, planned_tokens):
        index, own = _indices(group, inputs.device)
        room -= len(group) * _in_chunks(index.shape[1], chunk)
        with recomputing(decoder) if room < 0 and torch.is_grad_enabled() else contextlib.nullcontext():
            found = decoder(**{**options, key: inputs[index], "use_cache": False})
        places.append(index.flatten()[own])
        parts.append(found[0].flatten(0, 1).index_select(0, own))
    hidden = torch.cat(parts)
    hidden = hidden.new_zeros(len(inputs), hidden.shape[-1]).index_copy(0, torch.cat(places), hidden)
    hidden = hidden.view(rows, length, -1)
    return (hidden,) if isinstance(found, tuple) else type(found)(last_hidden_state=hidden)


def _indices(group: list[Text], device: torch.device) -> list[torch.Tensor]:
    """The places of the padded texts [texts, longest], and the flat indices of those that are neither padding nor
    shared. A boolean index would wait for a GPU."""
    longest = len(group[0].places)
    padded = [text.places + [0] * (longest - len(text.places)) for text in group]
    own = [row * longest + at for row, text in enumerate(group) for at in range(text.num_shared, len(text.places))]
    return [torch.tensor(values).to(device, non_blocking=copies_async(device)) for values in (padded, own)]


def _groups(texts: list[Text], chunk: int, most_tokens: int) -> Iterator[list[Text]]:
    """Texts of similar length, the longest first. Padded to whole chunks, a group has at most `most_tokens`."""
    group: list[Text] = []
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
