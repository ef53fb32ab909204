"""Flash attention over texts of different lengths, for which torch has no CPU kernel. It is computed text by text."""

import itertools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor


def forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    starts: Tensor,
    key_starts: Tensor,
    longest: int,
    longest_key: int,
    dropout: float,
    is_causal: bool,
    return_debug_mask: bool,
    **options: Any,
) -> tuple[Tensor, ...]:
    """Emulate `aten._flash_attention_forward`, for operands [tokens, heads, size]."""
    if query.itemsize != 2 or not query.dtype == key.dtype == value.dtype:
        raise RuntimeError("FlashAttention only support fp16 and bf16 data type")
    if starts.dtype != torch.int32 or starts[-1] != len(query) or starts.diff().max() > longest:
        raise RuntimeError("cu_seqlens_q must be int32, and match the queries and max_seqlen_q")
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    found = [kernel(*text, 0.0, is_causal, scale=options.get("scale")) for text in _texts(starts, query, key, value)]
    result, log_sums = map(_joined, zip(*found, strict=True))
    return result.to(query.dtype), log_sums.T.contiguous(), torch.zeros(2), torch.zeros(1), torch.zeros(1)


def backward(*args: Any, **options: Any) -> tuple[Tensor, ...]:
    """Emulate `aten._flash_attention_backward`."""
    *operands, log_sums, starts = args[:7]
    is_causal = args[11]
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward
    texts = _texts(starts, *operands, log_sums.T.contiguous())
    found = [kernel(*text, 0.0, is_causal, scale=options.get("scale")) for text in texts]
    return tuple(_joined(parts).to(operands[0].dtype) for parts in zip(*found, strict=True))


def _texts(starts: Tensor, *tensors: Tensor) -> Iterator[list[Tensor]]:
    for start, end in itertools.pairwise(starts.tolist()):
        if end > start:
            yield [one[start:end].float().transpose(0, 1)[None] for one in tensors]


def _joined(parts: tuple[Tensor, ...]) -> Tensor:
    return torch.cat([part[0].transpose(0, 1) for part in parts])
