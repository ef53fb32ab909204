"""Computes chosen modules of a 16-bit model in fp32. train/holding/checks/precision_check.py chooses them.

Such a *part* keeps its weights as they are stored, and converts them for each pass. It saves only its inputs, and is
recomputed in the backward pass. So neither the converted weights nor the wider activations outlast the pass, and the
memory plan of the 16-bit mode holds.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from swarm.model.base.tables import compact_weights
from swarm.model.compute import split_bf16
from swarm.model.compute.packed_mask import PackedMask
from swarm.model.recompute import call_with_weights, checkpointed

Parts = Mapping[str, torch.dtype]
"""The name of each module, and the type of its outputs"""


def use_fp32_parts(model: nn.Module, parts: Parts) -> None:
    """These modules compute in fp32 from now on, and no others. A stage ignores those that it does not hold."""
    for name, module in model.named_modules():
        is_held = name in parts and any(True for _ in (*module.parameters(), *module.buffers()))
        if is_held and not is_fp32_part(module):
            plain: type = type(module)
            module.__class__ = _fp32_class(plain)
        if is_held:
            vars(module)["result_dtype"] = parts[name]
        elif is_fp32_part(module):
            module.__class__ = type(module).__bases__[0]
            del vars(module)["result_dtype"]


def is_fp32_part(module: nn.Module) -> bool:
    return hasattr(type(module), "forward_in_any_precision")


@contextmanager
def precision_of(module: nn.Module, inputs: torch.Tensor) -> Iterator[torch.Tensor]:
    """For code that uses a module's weights without calling it. Yields the inputs to compute with."""
    if not is_fp32_part(module):
        yield inputs
        return
    with torch.autocast(inputs.device.type, enabled=False):
        yield inputs.float()


@functools.cache
def _fp32_class(plain: type) -> type:
    members = {"forward": torch.compiler.disable(_forward), "forward_in_any_precision": plain.forward}  # type: ignore[attr-defined, no-untyped-call]
    return type(plain.__name__, (plain,), members)


def _forward(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if torch.is_grad_enabled():
        return checkpointed(_in_fp32, module, *args, **kwargs)
    return _in_fp32(module, *args, **kwargs)


def _in_fp32(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    compact = compact_weights(module)
    weights = {name: _with_low_bits(one) for name, one in module.named_parameters() if one not in compact}
    device = next(one.device for one in (*args, *kwargs.values()) if isinstance(one, torch.Tensor))
    args = _cast(args, torch.float32)
    kwargs = {key: _cast(value, torch.float32) for key, value in kwargs.items()}
    kind: Any = type(module)
    with torch.autocast(device.type, enabled=False):
        outputs = call_with_weights(kind.forward_in_any_precision, module, weights, args, kwargs)
    return _cast(outputs, vars(module)["result_dtype"])


def _with_low_bits(weight: torch.Tensor) -> Any:
    """A layer in turns has the low bits of split weights on the device only for an optimizer step."""
    values = _cast(weight, torch.float32)
    low_bits = split_bf16.low_bits_of(weight)
    if low_bits is not None and low_bits.device == weight.device:
        values.detach().view(-1).view(torch.int32).add_(low_bits, alpha=2**8)
    return values


def _cast(value: Any, dtype: torch.dtype) -> Any:
    if type(value) in (tuple, list):
        return type(value)(_cast(one, dtype) for one in value)
    is_plain_tensor = isinstance(value, torch.Tensor) and not isinstance(value, PackedMask)  # that widens its pieces
    return value.to(dtype) if is_plain_tensor and value.is_floating_point() else value
