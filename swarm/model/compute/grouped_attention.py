"""Keeps grouped-query attention fused on cards without flash attention.

Without a mask, transformers passes grouped keys to `scaled_dot_product_attention`. With ROCm only flash attention takes
those, so other cards, and fp32 on any card, would store all scores. With repeated keys the memory-efficient kernel
applies, on the cards of AMD and NVIDIA alike.
"""

from typing import Any

import torch
from transformers import AttentionInterface
from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward, use_gqa_in_sdpa

from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.flash_attention import has_flash_attention


def fuse_grouped_attention() -> None:
    """Let attention with grouped heads use a fused kernel. Applies to all models of this process. Those on other
    devices compute as before."""
    AttentionInterface.register("sdpa", _attention)
    # Some cards prefer cuDNN's attention, which takes up to a second to plan for each new length.
    torch.backends.cuda.enable_cudnn_sdp(False)


def repeat_heads(grouped: torch.Tensor, heads: int) -> torch.Tensor:
    """Keys or values [rows, groups, length, size] -> [rows, heads, length, size]."""
    return repeat_kv(grouped, heads // grouped.shape[1])


def _attention(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    is_unfused = query.is_cuda and not (has_flash_attention(query.device) and product_dtype(query) != torch.float32)
    if is_unfused and query.shape[2] > 1 and use_gqa_in_sdpa(attention_mask, key, value):
        key, value = repeat_heads(key, query.shape[1]), repeat_heads(value, query.shape[1])
    return sdpa_attention_forward(module, query, key, value, attention_mask, *args, **kwargs)
