"""Per-text attention for long packed rows. With a mask, all pairs of tokens are computed and flash attention cannot be
used. A single text needs no mask: it is causal, except that its prefix is bidirectional.

`PackedMask` switches to per-text attention when it is passed to `scaled_dot_product_attention`. No model is modified,
and one that uses its mask in another way gets the same result from the mask's values.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.nn.functional import scaled_dot_product_attention

LONG_ROW = 512
MEAN_TEXT, GPU_MEAN_TEXT = 32, 512
"""minimum mean text length in tokens; with shorter texts the extra calls cost more than they save"""

Attend = Callable[[Sequence[torch.Tensor], dict[str, Any]], torch.Tensor]
"""(queries, keys and values; the other options of `scaled_dot_product_attention`) -> its result"""


def with_texts(mask: torch.Tensor, segments: Sequence[Sequence[tuple[int, int]]]) -> torch.Tensor:
    """The mask of these segments (segment_attention.py) as a `PackedMask`, if that is faster."""
    texts: list[tuple[int, int]] = []
    for prefix, length in (segment for row in segments for segment in row):
        if prefix < 0:
            prefix, before = texts.pop()
            length += before
        texts.append((prefix, length))
    rows, _, _, length = mask.shape
    if length < LONG_ROW or rows * length < len(texts) * (MEAN_TEXT if mask.is_cpu else GPU_MEAN_TEXT):
        return mask
    return with_attention(mask, functools.partial(_attend, texts))


def with_attention(mask: torch.Tensor, attend: Attend) -> torch.Tensor:
    """`mask` as a `PackedMask`. `attend` must give the same result as attention under the mask."""
    packed = mask.as_subclass(PackedMask)
    packed.attend = attend
    return packed


def without_texts(value: Any) -> Any:
    return value.as_subclass(torch.Tensor) if isinstance(value, PackedMask) else value


class PackedMask(torch.Tensor):
    attend: Attend

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = dict(kwargs or {})
        with torch._C.DisableTorchFunctionSubclass():  # results derived from the mask are plain tensors
            if func is scaled_dot_product_attention and len(args) == 3 and not options.pop("is_causal", False):
                return options.pop("attn_mask").attend(args, options)
            return func(*args, **(kwargs or {}))


def _attend(texts: list[tuple[int, int]], tensors: Sequence[torch.Tensor], options: dict[str, Any]) -> torch.Tensor:
    """`texts`: (prefix, length), row after row. `tensors`: queries, keys and values [rows, heads, length, size]."""
    lengths, found = [length for _, length in texts], []
    by_text = (torch.split(one.transpose(1, 2).flatten(0, 1), lengths) for one in tensors)

    def attend(text: Sequence[torch.Tensor], *, is_causal: bool) -> torch.Tensor:
        query, key, value = (one.transpose(0, 1)[None] for one in text)
        return scaled_dot_product_attention(query, key, value, is_causal=is_causal, **options)[0].transpose(0, 1)

    for (prefix, length), *text in zip(texts, *by_text, strict=True):
        if prefix:
            found.append(attend([one[:prefix] for one in text], is_causal=False))
        if prefix < length:
            found.append(attend(text, is_causal=True)[prefix:])
    return torch.unflatten(torch.cat(found), 0, (len(tensors[0]), -1)).transpose(1, 2)
