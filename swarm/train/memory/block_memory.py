"""Measures the memory that a block takes for a sequence, by running each kind of block on the meta device.

That takes no memory and little time, and works for any block whose shapes do not depend on values, and for routed
experts. The sequence has a prime number of tokens, so the size of a tensor tells whether it grows with the tokens, with
their square, or not at all. The last kind, such as gradients and copies of weights, is planned separately
(host/hardware/memory.py). Recurrent layers also allocate tensors for each chunk of a sequence. These are told from
weights by a prime number of rows.
"""

import contextlib
import functools
import itertools
import logging
import math
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.func import functional_call
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from swarm.host.hardware.workload import BlockBytes
from swarm.model.compute.dropout_attention import attend_with_dropout
from swarm.model.compute.grouped_attention import repeat_heads
from swarm.model.compute.segment_attention import takes_positions
from swarm.model.fragments import find_blocks
from swarm.model.lora import is_adapted
from swarm.model.structure import longest_packed_row, structure_of

HALF_FUNCTIONS = {"linear", "matmul", "__matmul__", "bmm", "baddbmm", "addmm", "scaled_dot_product_attention"}
FP32_FUNCTIONS = {"layer_norm", "softmax", "pow", "rsqrt"}
"""The part of CUDA's autocast rules that transformers' blocks use"""
SMALLEST_PRIME = 11
RECURRENT_TOKENS = 64
"""A recurrent layer loops over its sequence, so it is measured on one of little more than this, or on a few chunks"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BlockSetting:
    """What the memory of a block depends on, beside the model."""

    sequence_length: int
    is_packed: bool
    """Whether rows may have an attention mask"""
    uses_bf16: bool
    autocast: bool
    device_type: str
    has_flash_attention: bool


class BlockMeter:
    """Measures the blocks of one model, once for each setting."""

    def __init__(self, skeleton: Any) -> None:
        self._model = skeleton
        self._known: dict[BlockSetting, BlockBytes | None] = {}

    @property
    def pads_to_chunks(self) -> bool:
        """Whether the model pads rows to whole chunks. Then no estimate from the number of tokens is an upper bound."""
        return longest_packed_row(self._model) == 0 and structure_of(self._model).chunk_tokens > 1

    def measure(self, setting: BlockSetting) -> BlockBytes | None:
        """The most that any kind of block takes. None if one does not run on the meta device."""
        if setting not in self._known:
            try:
                self._known[setting] = self._measure(setting)
            except Exception:  # each family fails in its own way
                log.info("the memory of a block is estimated, because it cannot be measured", exc_info=True)
                self._known[setting] = None
        return self._known[setting]

    def _measure(self, setting: BlockSetting) -> BlockBytes:
        model = self._model
        config = self._model.config.get_text_config()
        longest = longest_packed_row(model)
        is_unpacked = setting.is_packed and longest is not None and longest < setting.sequence_length
        has_window = (getattr(config, "sliding_window", None) or math.inf) <= setting.sequence_length
        masks: list[torch.dtype | None] = [torch.float32] if setting.is_packed and longest != 0 else []
        if has_window:
            masks.append(torch.bool)
        found = [one for mask in masks or [None] for one in _trace(model, setting, mask)]
        kept = max(one.kept for one in found)
        peak = max(one.peak for one in found)
        # beside the graphs of unpacked rows, their shortest texts are recomputed (model/support/unpacking.py)
        return BlockBytes(kept, kept + peak if is_unpacked else peak)


def _one_of_each_kind(model: Any) -> list[nn.Module]:
    """Flags count too, such as that of a block which passes its keys and values on to later ones."""
    blocks = model.get_submodule(find_blocks(model)[0])
    types = getattr(model.config.get_text_config(), "layer_types", None) or [""] * len(blocks)
    kinds: dict[object, nn.Module] = {}
    for layer_type, block in zip(types, blocks, strict=False):
        shapes = tuple(tensor.shape for tensor in (*block.parameters(), *block.buffers()))
        flags = tuple(value for one in block.modules() for value in vars(one).values() if isinstance(value, bool))
        kinds.setdefault((layer_type, shapes, flags), block)
    return list(kinds.values())


class _Batch(NamedTuple):
    """The batch on which blocks are measured."""

    rows: int
    length: int
    prime: int
    """A factor of `length`"""
    ratio: float
    """The ratio of the real length to `length`"""

    def row_bytes(self, num_bytes: int) -> int:
        """What a storage of this size would take for one row of the real length."""
        if num_bytes % (self.rows if self.rows > 1 else self.prime):
            return 0
        power = 1 if num_bytes % self.prime**2 else 2
        return math.ceil(num_bytes / self.rows * self.ratio**power)


def _batch_for(model: Any, blocks: list[nn.Module], length: int) -> _Batch:
    tensors = (tensor for block in blocks for tensor in (*block.parameters(), *block.buffers()))
    sizes = {size for tensor in tensors for size in tensor.shape if size}
    if longest_packed_row(model) != 0:
        prime = _first_prime(itertools.chain(range(length, SMALLEST_PRIME, -1), itertools.count(SMALLEST_PRIME)), sizes)
        return _Batch(1, prime, prime, length / prime)
    chunk = structure_of(model).chunk_tokens
    chunks = math.ceil(length / chunk)
    prime = _first_prime(itertools.count(max(SMALLEST_PRIME, RECURRENT_TOKENS // chunk)), sizes)
    rows = _first_prime(itertools.count(SMALLEST_PRIME), sizes | {prime, length, chunk})
    return _Batch(rows, length, prime, 1.0) if chunks <= prime else _Batch(rows, prime * chunk, prime, chunks / prime)


def _first_prime(numbers: Iterable[int], sizes: set[int]) -> int:
    """The first prime that divides none of the sizes."""
    primes = (number for number in numbers if all(number % other for other in range(2, math.isqrt(number) + 1)))
    return next(prime for prime in primes if all(size % prime for size in sizes))


class _BlockCall(NamedTuple):
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def without_mask(self, mask: torch.Tensor) -> _BlockCall:
        """Some models, such as GPT-2, pass the mask by position."""
        args = tuple(None if one is mask else one for one in self.args)
        return _BlockCall(args, {key: None if key == "attention_mask" else one for key, one in self.kwargs.items()})


class _CallsDone(Exception):
    """Ends the model's forward pass at the last block of interest."""


def _trace(model: Any, setting: BlockSetting, mask: torch.dtype | None) -> list[BlockBytes]:
    dtype = torch.bfloat16 if setting.uses_bf16 else torch.float32
    blocks = _one_of_each_kind(model)
    batch = _batch_for(model, blocks, setting.sequence_length)
    rows = batch.rows
    length = batch.length
    width = model.get_input_embeddings().weight.shape[1]
    inputs = {"inputs_embeds": torch.empty(rows, length, width, dtype=dtype, device="meta"), "use_cache": False}
    if getattr(model.config.get_text_config(), "hidden_size_per_layer_input", 0):  # its blocks read the token ids
        inputs = {"input_ids": torch.empty(rows, length, dtype=torch.long, device="meta"), "use_cache": False}
    if takes_positions(model):  # some models would derive them from the mask
        inputs["position_ids"] = torch.arange(length, device="meta")[None]
    # without a mask, most models would read values. So it is removed only from the calls of the blocks
    scores = torch.empty(rows, 1, length, length, dtype=torch.bool if mask == torch.bool else dtype, device="meta")
    drops_mask = mask is None and model.config._attn_implementation == "sdpa"

    def measure_all(attention_mask: torch.Tensor | None) -> list[BlockBytes]:
        calls = _calls_of(blocks, model, setting, {**inputs, "attention_mask": attention_mask})
        if drops_mask:
            calls = {block: call.without_mask(scores) for block, call in calls.items()}
        return [_measure_call(model, block, calls[block], setting, batch) for block in blocks]

    try:
        return measure_all(scores)
    except Exception:  # some models take no such mask
        return measure_all(None)


def _calls_of(
    blocks: list[nn.Module], model: Any, setting: BlockSetting, inputs: dict[str, Any]
) -> dict[nn.Module, _BlockCall]:
    """The arguments that the model gives to these blocks. No block is computed."""
    calls: dict[nn.Module, _BlockCall] = {}

    def record(block: nn.Module, *args: Any, **kwargs: Any) -> torch.Tensor:
        first = next(iter(calls.values()), _BlockCall(args, kwargs))
        hidden: torch.Tensor = first.args[0] if first.args else first.kwargs["hidden_states"]
        calls[block] = _BlockCall((hidden, *args[1:]), {key: kwargs[key] for key in kwargs if key != "hidden_states"})
        if block is blocks[-1]:
            raise _CallsDone
        return hidden

    body = model.base_model
    with contextlib.ExitStack() as stack, torch.no_grad(), contextlib.suppress(_CallsDone), _on_device(setting):
        for block in model.get_submodule(find_blocks(model)[0]):
            vars(block)["forward"] = functools.partial(record, block)
            stack.callback(vars(block).pop, "forward")
        functional_call(body, _weights_of(body, model, setting), (), inputs)
    return calls


def _measure_call(model: Any, block: nn.Module, call: _BlockCall, setting: BlockSetting, batch: _Batch) -> BlockBytes:
    hidden = call.args[0].detach().requires_grad_()
    weights = dict(block.named_parameters()) | _weights_of(block, model, setting)
    leaves = [hidden, *(weight for weight in weights.values() if weight.requires_grad)]
    with torch.enable_grad(), _Allocations(batch) as memory:
        with _on_device(setting):
            result = functional_call(block, weights, (hidden, *call.args[1:]), call.kwargs)
        outputs = result[0] if isinstance(result, tuple) else result
        del result
        kept = memory.live_bytes
        torch.autograd.grad(outputs, leaves, torch.empty_like(outputs), allow_unused=True)
    return BlockBytes(kept, memory.peak_bytes)


def _weights_of(module: nn.Module, model: Any, setting: BlockSetting) -> dict[str, torch.Tensor]:
    """The weights that are in bfloat16 in this setting. Adapters never are."""
    stays_fp32 = is_adapted(model)
    return {
        name: weight.detach().to(torch.bfloat16).requires_grad_(weight.requires_grad)
        for name, weight in module.named_parameters()
        if setting.uses_bf16 and not (stays_fp32 and weight.requires_grad)
    }


@contextlib.contextmanager
def _on_device(setting: BlockSetting) -> Iterator[None]:
    with torch.autocast("cpu", torch.bfloat16, enabled=setting.autocast), _DeviceKernels(setting):
        yield


class _Allocations(TorchDispatchMode):
    """Counts the live storages whose size depends on the tokens, for one row of the real length."""

    def __init__(self, batch: _Batch) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._batch = batch
        self.live_bytes = 0
        self.peak_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        known = _storages((args, kwargs))
        for key, storage in _storages(result).items():
            if key not in known and (size := self._batch.row_bytes(storage.nbytes())):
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
    """Gives meta tensors the autocast and the fused attention of the real device. All tokens go to the first expert."""

    def __init__(self, setting: BlockSetting) -> None:
        super().__init__()
        self._setting = setting

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        options = kwargs or {}
        is_widened = func is functional.scaled_dot_product_attention and not torch.is_autocast_enabled("cpu")
        if self._setting.autocast and not is_widened and name in HALF_FUNCTIONS | FP32_FUNCTIONS:
            dtype = torch.bfloat16 if name in HALF_FUNCTIONS else torch.float32
            args = [_cast(one, dtype) for one in args]
            options = {key: _cast(options[key], dtype) for key in options}
        if func is functional.scaled_dot_product_attention:
            return self._attention(*args, **options)
        if name == "_grouped_mm":
            return args[0] @ args[1][0]
        if name == "bincount":
            return functional.pad(torch.tensor([len(args[0])]), (0, options["minlength"] - 1))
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
        if self._setting.device_type == "cpu" and dropout_p and options.get("is_causal"):
            return attend_with_dropout(query, key, value, dropout_p, options.get("scale"))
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
