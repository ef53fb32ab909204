"""Works around three weaknesses of torch's fused attention on CPUs.

On some CPUs, its backward pass is much slower in bfloat16, although their matrix products are faster. Attention is then
computed in fp32 (train/checks/cpu_precision.py). And it skips masked keys only in tiles of 512, so it
computes twice the pairs that a causal row of that length needs. A compiled block therefore attends in slices of
queries. With dropout it is not fused at all, so dropout_attention.py takes its place.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention
from transformers import AttentionInterface
from transformers.integrations.sdpa_attention import sdpa_attention_forward
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.dropout_attention import attend_with_dropout
from swarm.model.compute.packed_mask import widened_mask

SLICE_QUERIES = 128
SLICED_LENGTHS = range(384, 1024)


def has_fp32_attention() -> bool:
    return ALL_ATTENTION_FUNCTIONS["sdpa"] is _attention


def set_fp32_attention(enabled: bool) -> None:
    """Choose whether attention computes in fp32. Applies to all models of this process."""
    AttentionInterface.register("sdpa", _attention if enabled else _sliced_attention)


def slice_compiled_attention() -> None:
    """Make compiled attention compute in slices. Applies to all models of this process."""
    if not has_fp32_attention():
        AttentionInterface.register("sdpa", _sliced_attention)


def _sliced_attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    length = query.shape[2]
    is_causal = attention_mask is None and key.shape[2] == length and getattr(module, "is_causal", False)
    is_plain = kwargs.get("is_causal") is not False and kwargs.get("position_bias") is None
    if kwargs.get("dropout") and query.is_cpu and is_causal and is_plain:
        result = attend_with_dropout(query, key, value, kwargs["dropout"], kwargs.get("scaling"))
        return result.transpose(1, 2).contiguous(), None
    gains = query.is_cpu and SLICED_LENGTHS.start <= length < SLICED_LENGTHS.stop
    if not (torch.compiler.is_compiling() and is_causal and gains) or kwargs.get("dropout"):
        return sdpa_attention_forward(module, query, key, value, attention_mask, *args, **kwargs)
    results = []
    for start in range(0, length, SLICE_QUERIES):
        end = min(length, start + SLICE_QUERIES)
        mask = query.new_full((1, 1, end - start, end), -torch.inf).triu(start + 1)
        sliced = query[:, :, start:end], key[:, :, :end], value[:, :, :end]
        result = scaled_dot_product_attention(*sliced, attn_mask=mask, scale=kwargs.get("scaling"), enable_gqa=True)
        results.append(result.transpose(1, 2))
    return torch.cat(results, dim=1), None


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
        return _sliced_attention(module, query, key, value, attention_mask, *args, **kwargs)
    with torch.autocast("cpu", enabled=False):
        query = query.float()
        mask = widened_mask(attention_mask, query)
        result, weights = _sliced_attention(module, query, key.float(), value.float(), mask, *args, **kwargs)
    return result.to(dtype), weights
