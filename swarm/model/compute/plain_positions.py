"""Removes a host-device synchronization from each forward pass over unpacked rows on a GPU.

Without a mask, transformers looks for packed texts by taking the differences of the position ids, and reads the answer
from the device. These position ids know that they are consecutive, and give their differences in main memory.
"""

from typing import Any

import torch
from torch import nn

from swarm.model.compute import compiled
from swarm.model.structure import structure_of


def use_plain_positions(model: Any) -> None:
    """Add these position ids to training passes that have neither a mask nor position ids, if they are the family's
    default."""
    if structure_of(model).counts_from_zero:
        model.base_model.register_forward_pre_hook(_add_positions, with_kwargs=True)


def _add_positions(body: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    if compiled.is_enabled():  # the compiler cannot trace these position ids
        return args, kwargs
    given = {name: value for name, value in kwargs.items() if value is not None}
    rows = given.get("input_ids", given.get("inputs_embeds"))
    if rows is None or not body.training or given.keys() & {"attention_mask", "position_ids", "past_key_values"}:
        return args, kwargs
    positions = torch.arange(rows.shape[1], device=rows.device)[None].as_subclass(_PlainPositions)
    return args, {**kwargs, "position_ids": positions}


class _PlainPositions(torch.Tensor):
    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            if func is torch.diff and "prepend" in (kwargs or {}):
                return torch.ones(args[0].shape, dtype=torch.long, device="cpu")
            result = func(*args, **(kwargs or {}))
            # Qwen3.5 repeats the positions for the axes of pictures, and then selects those of the text.
            is_view = func in (torch.Tensor.expand, torch.Tensor.__getitem__) and isinstance(args[0], cls)
            has_whole_rows = is_view and result.shape[-1:] == args[0].shape[-1:]
        return result.as_subclass(cls) if has_whole_rows else result
