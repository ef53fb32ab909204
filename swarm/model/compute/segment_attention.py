"""Attention masks and positions for rows that are made of segments, with prefixes whose tokens see each other.

A segment is (prefix, length): its first `prefix` tokens see each other, as in prefix-LM, UL2R
(https://arxiv.org/abs/2210.11399) and GPT-JT; the tokens after it are causal. No token sees another text, and
positions count from 0 in each, so that each text is computed as it would be alone. A segment with a negative prefix
continues the text of the one before it: all of it is causal, and its first -prefix tokens are not predicted. After a
fork, (keep, 0), it continues only the first `keep` tokens of that text. If each row is one causal text, no mask is
made: models do that by themselves, and faster. `Structure.obeys_masks` says which models obey the masks.
"""

import functools
import inspect
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import torch

from swarm.host.hardware.device import copies_async
from swarm.model.base.tables import activation_dtype
from swarm.model.compute.packed_mask import packed_mask
from swarm.model.structure import longest_packed_row

IGNORED = -100
"""marks a target that is not predicted, as in transformers and torch"""

Segments = Sequence[Sequence[tuple[int, int]]]
"""the segments (prefix, length) of each row; their lengths add up to the row's"""


class BatchLike(Protocol):
    """The interface of swarm.data's Batch, which this package must not import."""

    @property
    def tokens(self) -> torch.Tensor: ...

    @property
    def segments(self) -> Segments | None: ...


class Text(NamedTuple):
    places: list[int]
    """The indices of its tokens in the flattened batch"""
    num_shared: int = 0
    """The length of a beginning that belongs to an earlier text, such as the prompt of two answers"""


def are_causal(segments: Segments | None) -> bool:
    """Whether each row is one causal text, which needs no mask. Padding may follow it, since no text sees padding."""
    return segments is None or all(map(_is_one_causal_text, segments))


def has_forks(segments: Segments) -> bool:
    return any(not length for row in segments for _, length in row)


def texts_of(segments: Segments) -> list[Text]:
    """The texts of all rows, without the padding at the end of a row. Each fork begins another text."""
    texts: list[Text] = []
    place = 0
    for row in segments:
        for number, (prefix, length) in enumerate(row, 1):
            places = range(place, place + length)
            place += length
            if not length:
                texts.append(Text(texts[-1].places[:prefix], prefix))
            elif prefix < 0:
                texts[-1].places.extend(places)
            elif prefix < length or number < len(row):
                texts.append(Text(list(places)))
    return texts


def mask_suffices(model: Any, segments: Segments) -> bool:
    """Whether the model computes each text under a mask as it would alone. A mask replaces a sliding window, which
    makes no difference to a text that fits into the window."""
    longest = longest_packed_row(model)
    if longest is None or sum(length for _, length in segments[0]) <= longest:
        return True
    # Llama 4 scales the queries of a long row by their place in the row, and ignores their position ids.
    if getattr(model.config.get_text_config(), "attn_temperature_tuning", False):
        return False
    return all(len(text.places) <= longest for text in texts_of(segments))


def attention_inputs(
    segments: Segments | None, *, dtype: torch.dtype, device: torch.device | str = "cpu"
) -> dict[str, Any]:
    """Build `attention_mask` and `position_ids` for a forward pass in this dtype; empty if all rows are causal.

    The mask has the attribute `segments`, so that unpacking (support/unpacking.py) need not read it from a GPU."""
    if segments is None or are_causal(segments):
        return {}
    mask_of = functools.partial(segment_mask, dtype=dtype, device=device)
    mask = packed_mask(segments, mask_of, dtype, torch.device(device))
    vars(mask)["segments"] = segments
    return {"attention_mask": mask, "position_ids": _TokenPositions(segments, device).offsets}


def model_inputs(model: Any, segments: Segments | None) -> dict[str, Any]:
    """Build the `attention_inputs` for a whole Hugging Face model, to pass with its token ids."""
    if are_causal(segments):
        return {}
    found = attention_inputs(segments, dtype=activation_dtype(model), device=model.device)
    if not takes_positions(model):
        del found["position_ids"]
    return found


def takes_positions(model: Any) -> bool:
    """Whether the model accepts `position_ids`. Some do not, since they use only distances between tokens (MPT)."""
    forwards = (model.forward, model.base_model.forward)
    return all("position_ids" in inspect.signature(forward).parameters for forward in forwards)


def segment_mask(
    segments: Segments, *, dtype: torch.dtype = torch.float32, device: torch.device | str = "cpu"
) -> torch.Tensor:
    """The mask that is added to attention scores, [rows, 1, length, length]: 0 if a query (third dimension) may see a
    key (fourth dimension), otherwise the smallest number of `dtype`, which must be the type of the hidden states."""
    positions = _TokenPositions(segments, device)
    length = positions.numbers.shape[1]
    order = torch.arange(length, device=device)
    sees = (order[None, :] <= order[:, None])[None] | positions.shared[:, None, :]
    sees &= positions.numbers[:, :, None] == positions.numbers[:, None, :]
    if has_forks(segments):
        until = torch.tensor([_visible_until(row) for row in segments]).to(device, non_blocking=copies_async(device))
        sees &= order[None, :, None] < until[:, None]
    return torch.zeros(sees.shape, dtype=dtype, device=device).masked_fill_(~sees, torch.finfo(dtype).min)[:, None]


def targets_of(tokens: torch.Tensor, segments: Segments | None) -> torch.Tensor:
    """The tokens to predict [rows, length]: the token ids, with IGNORED in prefixes and at the first token of a text,
    which has nothing before it. Without segments these are the ids themselves: losses leave out a row's first
    token."""
    if segments is None:
        return tokens
    return tokens.masked_fill(_TokenPositions(segments, tokens.device).given, IGNORED)


def positions_of(segments: Segments) -> torch.Tensor:
    """The position of each token in its text, [rows, length] on the CPU."""
    return _TokenPositions(segments, "cpu").offsets


def count_targets(targets: torch.Tensor) -> int:
    """Number of predicted tokens: all but the first of each row and those that are IGNORED."""
    return int((targets[:, 1:] != IGNORED).sum())


def _is_one_causal_text(row: Sequence[tuple[int, int]]) -> bool:
    (first, _), *others = row
    if others and others[-1][0] == others[-1][1]:
        others.pop()
    return first <= 1 and all(prefix < 0 for prefix, _ in others)


def _visible_until(row: Sequence[tuple[int, int]]) -> list[int]:
    """For each token, the index in the row from which a fork hides it; the row's length if no fork does."""
    until = [sum(length for _, length in row)] * sum(length for _, length in row)
    text: list[int] = []
    place = 0
    for prefix, length in row:
        if not length:
            for hidden in text[prefix:]:
                until[hidden] = place
            del text[prefix:]
        elif prefix >= 0:
            text.clear()
        text += range(place, place + length)
        place += length
    return until


class _TokenPositions:
    """For each token, [rows, length]: `numbers` of its text, `offsets` in it, whether it is `shared`, so that all
    tokens of the text see it, and whether it is `given`, so that it is not predicted."""

    def __init__(self, segments: Segments, device: torch.device | str) -> None:
        # on the CPU, since `repeat_interleave` and boolean indices would wait for a GPU
        flat = torch.tensor([segment for row in segments for segment in row])  # [segments, 2]
        prefixes, lengths = flat[:, 0], flat[:, 1]
        segment = torch.repeat_interleave(torch.arange(len(flat)), lengths)
        is_branch = prefixes >= 0  # a new text, or a fork
        text, branch = ((is_branch & (lengths > 0)).cumsum(0) - 1)[segment], (is_branch.cumsum(0) - 1)[segment]
        starts = lengths.cumsum(0) - lengths
        places = torch.arange(len(segment))
        origins = (starts - prefixes * (lengths == 0))[is_branch]
        offsets, inside = places - origins[branch], places - starts[segment]
        shared, given = inside < prefixes[segment], (inside < prefixes.abs()[segment]) | (offsets == 0)
        self.numbers, self.offsets, self.shared, self.given = (
            values.view(len(segments), -1).to(device, non_blocking=copies_async(device))
            for values in (text, offsets, shared, given)
        )
