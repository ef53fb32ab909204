"""Computes chosen modules of a 16-bit model in fp32. train/checks/precision_check.py chooses them.

Such a *part* keeps its weights as they are stored, and converts them for each pass. It saves only its inputs, and is
recomputed in the backward pass. So neither the converted weights nor the wider activations outlast the pass, and the
peak exceeds the memory plan of the 16-bit mode only by the converted weights of one part.

A part may also allow *float16 products*. Under float16 autocast it then leaves its products to autocast, and is not
recomputed. Without that autocast it is a part like any other, so a pass that overflows is simply repeated without it.
"""

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from swarm.model.base.tables import compact_weights, embedding_with_rows
from swarm.model.compute import split_bf16
from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.packed_mask import PackedMask
from swarm.model.recompute import call_with_weights, checkpointed
from swarm.model.structure import structure_of

Parts = Mapping[str, torch.dtype]
"""The name of each module, and the type of its outputs. float16 allows float16 products, with outputs in fp32"""


def use_fp32_parts(model: Any, parts: Parts) -> None:
    """Make these modules compute in fp32 from now on, and no others. A stage ignores those that it does not hold."""
    for name, module in model.named_modules():
        is_held = name in parts and any(True for _ in (*module.parameters(), *module.buffers()))
        if is_held and not is_fp32_part(module):
            plain: type = type(module)
            module.__class__ = _fp32_class(plain)
        if is_held:
            vars(module)["allows_float16"] = parts[name] == torch.float16
            vars(module)["result_dtype"] = torch.float32 if module.allows_float16 else parts[name]
            vars(module)["converts_rows"] = _may_convert_rows(model, module)
        elif is_fp32_part(module):
            module.__class__ = type(module).__bases__[0]
            del vars(module)["allows_float16"], vars(module)["result_dtype"], vars(module)["converts_rows"]


def is_fp32_part(module: nn.Module) -> bool:
    return hasattr(type(module), "forward_in_any_precision")


@contextmanager
def precision_of(module: nn.Module, inputs: torch.Tensor) -> Iterator[torch.Tensor]:
    """Enter a module's precision, for code that uses its weights without calling it. Yields the inputs to compute
    with."""
    if not is_fp32_part(module) or _has_float16_products(module, inputs):
        yield inputs
        return
    with torch.autocast(inputs.device.type, enabled=False):
        yield inputs.float()


def score_in_float16(model: Any) -> None:
    """Give float16 products to the passes of a model that does not train, and repeat those that overflow in fp32.
    Generation stays in fp32, since a pass that has changed its cache cannot be repeated."""
    body = model.base_model
    body.forward = functools.update_wrapper(functools.partial(_try_float16, body.forward, model.device), body.forward)


def _try_float16(forward: Callable[..., Any], device: torch.device, /, *args: Any, **kwargs: Any) -> Any:
    if not kwargs.get("use_cache"):
        with torch.autocast(device.type, torch.float16):
            outputs = forward(*args, **kwargs)
        if outputs[0].isfinite().all():
            return outputs
    return forward(*args, **kwargs)


def _has_float16_products(module: nn.Module, inputs: torch.Tensor) -> bool:
    return vars(module)["allows_float16"] and product_dtype(inputs) == torch.float16


def _first_tensor(args: Any, kwargs: dict[str, Any]) -> torch.Tensor:
    return next(one for one in (*args, *kwargs.values()) if isinstance(one, torch.Tensor))


def _may_convert_rows(model: Any, module: nn.Module) -> bool:
    if not isinstance(module, nn.Embedding) or module is not model.get_input_embeddings():
        return False
    return not compact_weights(module) and structure_of(model).takes_compact_tables


@functools.cache
def _fp32_class(plain: type) -> type:
    members = {"forward": torch.compiler.disable(_forward), "forward_in_any_precision": plain.forward}  # type: ignore[attr-defined, no-untyped-call]
    return type(plain.__name__, (plain,), members)


def _forward(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if torch.is_grad_enabled() and not _has_float16_products(module, _first_tensor(args, kwargs)):
        return checkpointed(_in_fp32, module, *args, **kwargs)
    return _in_fp32(module, *args, **kwargs)


def _in_fp32(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if vars(module)["converts_rows"]:
        return _rows_in_fp32(module, *args, **kwargs)
    compact = compact_weights(module)
    weights = {name: _with_low_bits(one) for name, one in module.named_parameters() if one not in compact}
    args = _cast(args, torch.float32)
    kwargs = {key: _cast(value, torch.float32) for key, value in kwargs.items()}
    kind: Any = type(module)
    inputs = _first_tensor(args, kwargs)
    with torch.autocast(inputs.device.type, enabled=_has_float16_products(module, inputs)):
        outputs = call_with_weights(kind.forward_in_any_precision, module, weights, args, kwargs)
    return _cast(outputs, vars(module)["result_dtype"])


def _rows_in_fp32(table: Any, ids: torch.Tensor) -> Any:
    """Runs the family's own forward, which may scale its result, on only the rows of `ids`. The whole embedding and its
    gradient would take 2.4 GB in fp32 for Gemma 3 1B."""
    used, positions = torch.unique(ids, return_inverse=True)
    rows = functional.embedding(used, table.weight, table.padding_idx).float()
    low_bits = _low_bits_on_device(table.weight)
    if low_bits is not None:
        rows.detach().view(torch.int32).add_(low_bits.view_as(table.weight)[used], alpha=2**8)
    return embedding_with_rows(table, rows).forward_in_any_precision(positions).to(table.result_dtype)


def _low_bits_on_device(weight: torch.Tensor) -> torch.Tensor | None:
    """An offloaded layer has the low bits of split weights on the device only for an optimizer step."""
    low_bits = split_bf16.low_bits_of(weight)
    return low_bits if low_bits is not None and low_bits.device == weight.device else None


def _with_low_bits(weight: torch.Tensor) -> Any:
    values = _cast(weight, torch.float32)
    low_bits = _low_bits_on_device(weight)
    if low_bits is not None:
        values.detach().view(-1).view(torch.int32).add_(low_bits, alpha=2**8)
    return values


def _cast(value: Any, dtype: torch.dtype) -> Any:
    if type(value) in (tuple, list):
        return type(value)(_cast(one, dtype) for one in value)
    is_plain_tensor = isinstance(value, torch.Tensor) and not isinstance(value, PackedMask)  # that widens its pieces
    return value.to(dtype) if is_plain_tensor and value.is_floating_point() else value
