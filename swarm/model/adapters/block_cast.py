"""Casts all adapters of a block to the autocast type with one kernel, and their gradients back with another.

Separate casts would be four launches for each adapted matrix. The unit is a block and not the model, because a stage
computes any range of its blocks. The values are those of separate casts, which a recomputed block still makes.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.model.adapters.linear import LoraLinear
from swarm.model.compute import compiled
from swarm.model.compute.autocast import product_dtype
from swarm.model.fragments import find_blocks


def cast_adapters_by_block(model: PreTrainedModel, *, is_recomputed: bool = False) -> None:
    for block in model.get_submodule(find_blocks(model)[0]).children():
        if layers := [one for one in block.modules() if isinstance(one, LoraLinear) and one.lora_a is not None]:
            block.register_forward_pre_hook(partial(_cast_adapters, layers, is_recomputed))
            block.register_forward_hook(partial(_drop_casts, layers), always_call=True)


def _cast_adapters(adapted: Sequence[nn.Module], is_recomputed: bool, *_: Any) -> None:
    if is_recomputed and compiled.is_enabled():  # both passes through the block must run the same compiled code
        return
    # in a copy of the model with merged adapters, they have been replaced
    layers = [layer for layer in adapted if isinstance(layer, LoraLinear) and layer.is_enabled]
    factors: list[Any] = [factor for layer in layers for factor in (layer.lora_a, layer.lora_b)]
    if not factors or (dtype := product_dtype(factors[0])) == factors[0].dtype:
        return
    casts = _CastAll.apply(dtype, *factors)  # type: ignore[no-untyped-call]
    for layer, a, b in zip(layers, casts[0::2], casts[1::2], strict=True):
        vars(layer)["cast_factors"] = (a, b)


def _drop_casts(layers: Sequence[nn.Module], *_: Any) -> None:
    for layer in layers:
        vars(layer)["cast_factors"] = None


def _cast_all(tensors: Sequence[torch.Tensor], dtype: torch.dtype) -> list[torch.Tensor]:
    casts = [torch.empty_like(tensor, dtype=dtype) for tensor in tensors]
    if casts:
        torch._foreach_copy_(casts, list(tensors))
    return casts


class _CastAll(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, dtype: torch.dtype, *factors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        ctx.dtype = factors[0].dtype
        ctx.set_materialize_grads(False)  # the optimizer skips the adapters of an expert that got no token
        return tuple(_cast_all(factors, dtype))

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> tuple[torch.Tensor | None, ...]:
        casts = iter(_cast_all([gradient for gradient in gradients if gradient is not None], ctx.dtype))
        return None, *(None if gradient is None else next(casts) for gradient in gradients)
