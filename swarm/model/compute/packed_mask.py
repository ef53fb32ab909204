"""Per-text attention for long packed rows. With a mask, all pairs of tokens are computed and flash attention cannot be
used. A single text needs no mask: it is causal, except that its prefix is bidirectional.

`PackedMask` has the shape of a square mask, but stores no values. It switches to per-text attention when it is passed
to `scaled_dot_product_attention`. No model is modified: for one that uses its mask in another way, the values are built
on first use.
"""

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.nn.functional import scaled_dot_product_attention
from torch.utils._pytree import tree_map

from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.flash_attention import VarlenAttention, has_varlen_attention

LONG_ROW = 512
MEAN_TEXT, GPU_MEAN_TEXT = 32, 512
"""minimum mean text length in tokens; with shorter texts the extra calls cost more than they save"""
GROUP_TOKENS, FEWEST_GROUPS = 512, 4
"""in rows of at least this many groups, shorter texts and forks are attended in groups, each under a mask of its own"""
MASK_KEYS = FEWEST_GROUPS * GROUP_TOKENS
"""the masks of a row without forks have at most this many values for each token, which the memory plan relies on"""
_METADATA = {
    *(getattr(torch.Tensor, name).__get__ for name in ("shape", "ndim", "dtype", "device", "requires_grad")),
    torch.Tensor.size,
    torch.Tensor.stride,
    torch.Tensor.dim,
    torch.Tensor.get_device,
}

Row = Sequence[tuple[int, int]]
"""the segments (prefix, length) of a row, as in segment_attention.py"""
Attend = Callable[[Sequence[torch.Tensor], dict[str, Any]], torch.Tensor]
"""(queries, keys and values; the other options of `scaled_dot_product_attention`) -> its result"""


def packed_mask(
    segments: Sequence[Row], mask_of: Callable[[Sequence[Row]], torch.Tensor], dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    """Return `mask_of(segments)`, which has this dtype and device, as a `PackedMask` if that is faster."""
    if not takes_one_call(segments, device):
        return _mask_in_pieces(segments, mask_of, dtype, device)
    varlen = VarlenAttention(text_lengths(segments), device)
    fallback = functools.cache(lambda: _mask_in_pieces(segments, mask_of, dtype, device))

    def attend(tensors: Sequence[torch.Tensor], options: dict[str, Any]) -> torch.Tensor:
        if varlen.supports(tensors, options):
            return varlen(tensors, options)
        if isinstance(mask := fallback(), PackedMask):
            return mask.attend(tensors, options)
        query, key, value = tensors
        return scaled_dot_product_attention(query, key, value, attn_mask=widened_mask(mask, query), **options)

    shape = len(segments), _tokens(segments[0])
    return lazy_mask(shape, dtype, device, functools.partial(mask_of, segments), attend)


def text_lengths(segments: Sequence[Row]) -> list[int]:
    """The number of tokens of each text, row after row. Padding counts as a text."""
    return [_tokens(text) for row in segments for text in _split_texts(row)]


def takes_one_call(segments: Sequence[Row], device: torch.device) -> bool:
    """Whether these are long rows of causal texts without forks, on a device with `VarlenAttention`."""
    if not has_varlen_attention(device) or _tokens(segments[0]) < LONG_ROW:
        return False
    return are_causal_texts(segments) and all(length for row in segments for _, length in row)


def are_causal_texts(segments: Sequence[Row]) -> bool:
    """Whether no text has a prefix whose tokens see each other. Padding at the end of a row and forks have none."""
    return all(
        prefix <= 1 or not length or (prefix == length and index == len(row) - 1)
        for row in segments
        for index, (prefix, length) in enumerate(row)
    )


def has_dense_mask(segments: Sequence[Row], device: torch.device) -> bool:
    """Whether `packed_mask` returns a plain tensor, for which the compiler needs other graphs."""
    is_lazy = takes_one_call(segments, device) or _has_long_texts(segments, device)
    return not is_lazy and _tokens(segments[0]) < FEWEST_GROUPS * GROUP_TOKENS


def _has_long_texts(segments: Sequence[Row], device: torch.device) -> bool:
    length = _tokens(segments[0])
    num_texts = sum(len(_split_texts(row)) for row in segments)
    is_long = len(segments) * length >= num_texts * (MEAN_TEXT if device.type == "cpu" else GPU_MEAN_TEXT)
    return length >= LONG_ROW and is_long and all(count for row in segments for _, count in row)


def _mask_in_pieces(
    segments: Sequence[Row], mask_of: Callable[[Sequence[Row]], torch.Tensor], dtype: torch.dtype, device: torch.device
) -> torch.Tensor:
    rows, length = len(segments), _tokens(segments[0])
    if _has_long_texts(segments, device):
        texts = [text for row in segments for text in _split_texts(row)]
        attend = functools.partial(_attend, [(text[0][0], _tokens(text)) for text in texts])
    elif length >= FEWEST_GROUPS * GROUP_TOKENS:
        groups = [group for row in segments for group in _group_texts(row)]
        attends = [_attention_of(group, mask_of) for group in groups]
        attend = functools.partial(_attend_in_groups, list(map(_tokens, groups)), attends)
    else:
        return mask_of(segments)
    return lazy_mask((rows, length), dtype, device, functools.partial(mask_of, segments), attend)


def lazy_mask(
    shape: Sequence[int], dtype: torch.dtype, device: torch.device, build: Callable[[], torch.Tensor], attend: Attend
) -> torch.Tensor:
    """A `PackedMask` for tokens of this shape (rows, length). `build` returns its values [rows, 1, length, length], and
    `attend` must give the same result as attention under them."""
    rows, length = shape
    # NaN, so that code which bypasses `__torch_function__` cannot let texts see each other unnoticed
    placeholder = torch.full((), torch.nan, dtype=dtype, device=device)
    packed = placeholder.expand(rows, 1, length, length).as_subclass(PackedMask)
    packed.build, packed.attend = functools.cache(build), attend
    return packed


def widened_mask(mask: torch.Tensor | None, query: torch.Tensor) -> torch.Tensor | None:
    """The mask of a bfloat16 model for a query in fp32. A `PackedMask` widens its own pieces."""
    if mask is None or isinstance(mask, PackedMask) or mask.dtype != torch.bfloat16:
        return mask
    return mask.float() if product_dtype(query) == torch.float32 else mask


def without_texts(value: Any) -> Any:
    return value.build() if isinstance(value, PackedMask) else value


class PackedMask(torch.Tensor):
    build: Callable[[], torch.Tensor]
    attend: Attend

    @classmethod
    # The texts differ in each batch, so only the code around their attention is compiled.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = dict(kwargs or {})
        with torch._C.DisableTorchFunctionSubclass():
            if func in _METADATA:
                return func(*args, **options)
            if func is scaled_dot_product_attention and len(args) == 3 and not options.pop("is_causal", False):
                return options.pop("attn_mask").attend(args, options)
            plain_args, plain_options = tree_map(without_texts, (args, kwargs or {}))
            result = func(*plain_args, **plain_options)
        is_unchanged = func is torch.Tensor.to and result is plain_args[0]
        return args[0] if is_unchanged else result


def _tokens(row: Row) -> int:
    return sum(length for _, length in row)


def _attention_of(group: Row, mask_of: Callable[[Sequence[Row]], torch.Tensor]) -> Attend:
    """A single text without forks needs no mask. That includes padding, which may fill most of a row."""
    prefix, is_one_text = group[0][0], all(prefix < 0 for prefix, _ in group[1:])
    if is_one_text and prefix > 1:
        return functools.partial(_attend, [(prefix, _tokens(group))])
    mask = None if is_one_text else mask_of([group])
    return lambda tensors, options: scaled_dot_product_attention(
        tensors[0], tensors[1], tensors[2], attn_mask=widened_mask(mask, tensors[0]), is_causal=mask is None, **options
    )


def _split_texts(row: Row) -> list[Row]:
    """The segments of each text, with its continuations and forks."""
    starts = [index for index, (prefix, length) in enumerate(row) if prefix >= 0 and length]
    return [row[start:end] for start, end in itertools.pairwise([*starts, len(row)])]


def _group_texts(row: Row) -> Iterator[Row]:
    """Joins consecutive texts up to `GROUP_TOKENS`. A longer text is a group by itself."""
    group: list[tuple[int, int]] = []
    tokens = 0
    for text in _split_texts(row):
        if group and tokens + _tokens(text) > GROUP_TOKENS:
            yield group
            group, tokens = [], 0
        group += text
        tokens += _tokens(text)
    yield group


def _attend_in_groups(
    lengths: list[int], attends: list[Attend], tensors: Sequence[torch.Tensor], options: dict[str, Any]
) -> torch.Tensor:
    """`attends`: one for each group. `tensors`: queries, keys and values [rows, heads, length, size]."""
    by_group = (torch.split(one.transpose(1, 2).flatten(0, 1)[None].transpose(1, 2), lengths, dim=2) for one in tensors)
    found = [attend(group, options).transpose(1, 2) for attend, *group in zip(attends, *by_group, strict=True)]
    return torch.unflatten(torch.cat(found, dim=1).squeeze(0), 0, (len(tensors[0]), -1)).transpose(1, 2)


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
