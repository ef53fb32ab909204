"""Measures the memory that one block takes for a sequence, by running its forward and backward on the meta device.

That takes no memory and a fraction of a second, and works for any family whose control flow does not depend on values.
The sequence has a prime number of tokens, so the size of a tensor tells whether it grows with the tokens, with their
square, or not at all. The last kind, such as gradients and copies of weights, is planned separately
(host/hardware/memory.py).
"""

from __future__ import annotations

import contextlib
import logging
import math
import weakref
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.func import functional_call
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from swarm.host.hardware.memory import BlockBytes
from swarm.model.compute.grouped_attention import repeat_heads
from swarm.model.compute.segment_attention import takes_positions
from swarm.model.fragments import find_blocks
from swarm.model.lora import is_adapted

HALF_FUNCTIONS = {"linear", "matmul", "__matmul__", "bmm", "baddbmm", "addmm", "scaled_dot_product_attention"}
FP32_FUNCTIONS = {"layer_norm", "softmax", "pow", "rsqrt"}
"""the part of CUDA's autocast rules that transformers' blocks use"""
SHORTEST_PRIME = 11

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BlockSetting:
    """What the memory of a block depends on, beside the model."""

    sequence_length: int
    is_packed: bool
    """rows may have an attention mask"""
    uses_bf16: bool
    autocast: bool
    device_type: str
    has_flash_attention: bool


class BlockMeter:
    """Measures the blocks of one model, once for each setting."""

    def __init__(self, skeleton: Any) -> None:
        self._model = skeleton
        self._known: dict[BlockSetting, BlockBytes | None] = {}

    def measure(self, setting: BlockSetting) -> BlockBytes | None:
        """None if the blocks differ from each other or do not run on the meta device, as with routed experts, and with
        families whose rows are unpacked (model/support/unpacking.py)."""
        if setting not in self._known:
            try:
                self._known[setting] = self._measure(setting)
            except Exception:  # each family fails in its own way
                log.info("the memory of a block is estimated, because it cannot be measured", exc_info=True)
                self._known[setting] = None
        return self._known[setting]

    def _measure(self, setting: BlockSetting) -> BlockBytes | None:
        model, config = self._model, self._model.config.get_text_config()
        blocks = model.get_submodule(find_blocks(model)[0])
        shapes = {tuple(parameter.shape for parameter in block.parameters()) for block in blocks}
        length = _prime_length(setting.sequence_length, blocks[0])
        if len(shapes) > 1 or length is None:
            return None
        has_window = (getattr(config, "sliding_window", None) or math.inf) <= setting.sequence_length
        masks = [torch.float32] * setting.is_packed + [torch.bool] * has_window
        cases: list[torch.dtype | None] = [*masks] or [None]
        found = [_trace(model, blocks[0], setting, length, mask) for mask in cases]
        return BlockBytes(max(one.kept for one in found), max(one.peak for one in found))


def _prime_length(length: int, block: nn.Module) -> int | None:
    """The largest prime up to `length` that divides no dimension of the block's weights."""
    sizes = {size for tensor in (*block.parameters(), *block.buffers()) for size in tensor.shape}
    for number in range(length, SHORTEST_PRIME - 1, -1):
        if all(number % other for other in range(2, math.isqrt(number) + 1)) and all(size % number for size in sizes):
            return number
    return None


class _BlockDone(Exception):
    """Ends the model's forward pass after the first block."""


def _trace(model: Any, block: nn.Module, setting: BlockSetting, length: int, mask: torch.dtype | None) -> BlockBytes:
    dtype, body = torch.bfloat16 if setting.uses_bf16 else torch.float32, model.base_model
    stays_fp32 = is_adapted(model)
    weights = {
        name: weight.detach().to(dtype).requires_grad_(weight.requires_grad)
        for name, weight in body.named_parameters()
        if setting.uses_bf16 and not (stays_fp32 and weight.requires_grad)
    }
    width = model.get_input_embeddings().weight.shape[1]
    hidden = torch.empty(1, length, width, dtype=dtype, device="meta", requires_grad=True)
    scores = torch.empty(1, 1, length, length, dtype=torch.bool if mask == torch.bool else dtype, device="meta")
    inputs = {"inputs_embeds": hidden, "attention_mask": scores, "use_cache": False}
    if takes_positions(model):  # some models would derive them from the mask
        inputs["position_ids"] = torch.arange(length, device="meta")[None]
    memory, outputs = _Allocations(length, setting.sequence_length / length), []

    def begin(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        memory.is_counting = True
        # without a mask the model would read values, so it is removed only here
        is_dropped = mask is None and "attention_mask" in kwargs and model.config._attn_implementation == "sdpa"
        return args, {**kwargs, "attention_mask": None} if is_dropped else kwargs

    def end(_: nn.Module, __: Any, output: Any) -> None:
        outputs.append(output[0] if isinstance(output, tuple) else output)
        raise _BlockDone

    with (
        block.register_forward_pre_hook(begin, with_kwargs=True),
        block.register_forward_hook(end),
        torch.enable_grad(),
        memory,
    ):
        autocast = torch.autocast("cpu", torch.bfloat16, enabled=setting.autocast)
        with contextlib.suppress(_BlockDone), autocast, _DeviceKernels(setting):
            functional_call(body, weights, (), inputs)
        kept = memory.live_bytes
        torch.autograd.backward(outputs[0], torch.empty_like(outputs[0]))
    body.zero_grad()
    return BlockBytes(kept, memory.peak_bytes)


class _Allocations(TorchDispatchMode):
    """Counts the live storages whose size depends on the tokens, scaled by `ratio` to the real length."""

    def __init__(self, length: int, ratio: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._length, self._ratio = length, ratio
        self.is_counting, self.live_bytes, self.peak_bytes = False, 0, 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self.is_counting:
            known = _storages((args, kwargs))
            for key, storage in _storages(result).items():
                if key not in known and storage.nbytes() % self._length == 0:
                    power = 1 if storage.nbytes() % self._length**2 else 2
                    size = math.ceil(storage.nbytes() * self._ratio**power)
                    self._add(size)
                    weakref.finalize(storage, self._add, -size)
        return result

    def _add(self, num_bytes: int) -> None:
        self.live_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)


def _storages(values: Any) -> dict[int, torch.UntypedStorage]:
    storages = (one.untyped_storage() for one in tree_leaves(values) if isinstance(one, torch.Tensor))
    return {storage._cdata: storage for storage in storages}


class _DeviceKernels(TorchFunctionMode):
    """Gives meta tensors the autocast and the fused attention of the real device."""

    def __init__(self, setting: BlockSetting) -> None:
        super().__init__()
        self._setting = setting

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, options = getattr(func, "__name__", ""), kwargs or {}
        is_widened = func is functional.scaled_dot_product_attention and not torch.is_autocast_enabled("cpu")
        if self._setting.autocast and not is_widened and name in HALF_FUNCTIONS | FP32_FUNCTIONS:
            dtype = torch.bfloat16 if name in HALF_FUNCTIONS else torch.float32
            args, options = [_cast(one, dtype) for one in args], {key: _cast(options[key], dtype) for key in options}
        if func is functional.scaled_dot_product_attention:
            return self._attention(*args, **options)
        return func(*args, **options)

    def _attention(
        self,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        attn_mask: torch.Tensor | None = None,
        dropout_p: float = 0.0,
        **options: Any,
    ) -> Any:
        has_flash = self._setting.has_flash_attention and query.dtype != torch.float32
        if self._setting.device_type == "cuda" and not has_flash:  # see grouped_attention.py
            key, value = (repeat_heads(one, query.shape[1]) for one in (key, value))
        # Metal has no fused backward, and only some of AMD's and Intel's GPUs have one
        if not {"cpu": not dropout_p, "cuda": not torch.version.hip}.get(self._setting.device_type):
            return functional.scaled_dot_product_attention(query, key, value, attn_mask, dropout_p, **options)
        mask = None if attn_mask is None else attn_mask.to(query.dtype)
        result = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(query, key, value, attn_mask=mask)[0]
        # on a CPU, packed rows are attended text by text, and the results are copied together
        return result.clone() if mask is not None and self._setting.device_type == "cpu" else result


def _cast(value: Any, dtype: torch.dtype) -> Any:
    return value.to(dtype) if isinstance(value, torch.Tensor) and value.is_floating_point() else value
