"""The attention function that transformers calls on a GPU. It keeps grouped-query attention fused on cards without
flash attention, and separates the texts of a replayed pass (replayed_pass.py) by their starts.

Without a mask, transformers passes grouped keys to `scaled_dot_product_attention`. With ROCm only flash attention takes
those, so other cards, and fp32 on any card, would store all scores. With repeated keys the memory-efficient kernel
applies, on the cards of AMD and NVIDIA alike.
"""

from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AttentionInterface
from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward, use_gqa_in_sdpa

from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.flash_attention import attend_within_texts, has_flash_attention

FUSED_BACKENDS = [SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION]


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
    text_starts: torch.Tensor | None = None,
    **kwargs: Any,
) -> Any:
    if text_starts is not None and text_starts.numel():
        return attend_within_texts((query, key, value), text_starts, query.shape[2], kwargs.get("scaling")), None
    if text_starts is not None:
        with sdpa_kernel(FUSED_BACKENDS):  # a graph has one length, so cuDNN plans only once
            return sdpa_attention_forward(module, query, key, value, None, *args, **kwargs)
    is_unfused = query.is_cuda and not (has_flash_attention(query.device) and product_dtype(query) != torch.float32)
    if is_unfused and query.shape[2] > 1 and use_gqa_in_sdpa(attention_mask, key, value):
        key, value = repeat_heads(key, query.shape[1]), repeat_heads(value, query.shape[1])
    return sdpa_attention_forward(module, query, key, value, attention_mask, *args, **kwargs)
