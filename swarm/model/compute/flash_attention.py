"""Flash attention on NVIDIA cards, which computes all causal texts of packed rows in one call and without a mask."""

import itertools
from collections.abc import Sequence
from typing import Any

import torch

from swarm.host.hardware.device import copies_async
from swarm.host.hardware.device_faults import VARLEN_ATTENTION, fault_of
from swarm.model.compute.autocast import has_fast_bf16, product_dtype

HEAD_SIZES = range(8, 193, 8)
"""Those for which every card with flash attention has a backward kernel"""
CAUSAL_WINDOW = (-1, 0)


def has_flash_attention(device: torch.device) -> bool:
    """The build matters as well as the card: one for Windows may have none."""
    return device.type == "cuda" and has_fast_bf16(device) and torch.backends.cuda.is_flash_attention_available()


def has_varlen_attention(device: torch.device) -> bool:
    return has_flash_attention(device) and torch.version.hip is None and not fault_of(device, VARLEN_ATTENTION)


class VarlenAttention:
    """Causal attention within texts of these `lengths`, which fill the rows one after the other."""

    def __init__(self, lengths: Sequence[int], device: torch.device) -> None:
        starts = torch.tensor([0, *itertools.accumulate(lengths)], dtype=torch.int32)
        self._starts = starts.to(device, non_blocking=copies_async(device))
        self._longest = max(lengths)

    @staticmethod
    def supports(tensors: Sequence[torch.Tensor], options: dict[str, Any]) -> bool:
        query, key, value = tensors
        return (
            product_dtype(query) in (torch.bfloat16, torch.float16)
            and query.shape == key.shape == value.shape
            and query.shape[-1] in HEAD_SIZES
            and not options.get("dropout_p")
        )

    def __call__(self, tensors: Sequence[torch.Tensor], options: dict[str, Any]) -> torch.Tensor:
        """Takes the queries, keys and values and the options of `scaled_dot_product_attention`."""
        return attend_within_texts(tensors, self._starts, self._longest, options.get("scale")).transpose(1, 2)


def attend_within_texts(
    tensors: Sequence[torch.Tensor], starts: torch.Tensor, longest: int, scale: float | None
) -> torch.Tensor:
    """Queries, keys and values [rows, heads, length, size] -> [rows, length, heads, size]. Keys and values may have
    fewer heads. `starts` has the flat index of each text's first token, and then the number of all tokens."""
    from torch.nn.attention.varlen import varlen_attn  # it imports torch._dynamo, which takes a second

    dtype = product_dtype(tensors[0])  # autocast does not know this operator
    query, key, value = (one.to(dtype).transpose(1, 2).flatten(0, 1).contiguous() for one in tensors)
    bounds = starts, starts, longest, longest
    result = varlen_attn(query, key, value, *bounds, scale=scale, window_size=CAUSAL_WINDOW, enable_gqa=True)
    assert isinstance(result, torch.Tensor)
    return torch.unflatten(result, 0, (len(tensors[0]), -1))
