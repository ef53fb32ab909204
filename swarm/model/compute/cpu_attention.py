"""Attention in fp32 within a model that computes in bfloat16. On some CPUs, torch's fused attention has a much slower
backward pass in bfloat16, although their matrix products are faster (train/holding/cpu_precision.py)."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from transformers import AttentionInterface
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.packed_mask import widened_mask


def has_fp32_attention() -> bool:
    return ALL_ATTENTION_FUNCTIONS["sdpa"] is _attention


def set_fp32_attention(enabled: bool) -> None:
    """Applies to all models of this process."""
    if enabled != has_fp32_attention():
        AttentionInterface.register("sdpa", _attention if enabled else sdpa_attention_forward)


def _attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    dtype = product_dtype(query)
    is_on_cpu = query.is_cpu or query.is_meta  # memory is planned on meta tensors
    if not is_on_cpu or dtype != torch.bfloat16 or not module.training:
        return sdpa_attention_forward(module, query, key, value, attention_mask, *args, **kwargs)
    with torch.autocast("cpu", enabled=False):
        query = query.float()
        mask = widened_mask(attention_mask, query)
        result, weights = sdpa_attention_forward(module, query, key.float(), value.float(), mask, *args, **kwargs)
    return result.to(dtype), weights
