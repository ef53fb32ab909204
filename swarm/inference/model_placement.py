"""Places a model for inference, in no more memory than its training needs, and explains out-of-memory errors.

A large model is held like the frozen base of a LoRA run. Its matrices keep their stored format and are converted for
each product, and those that do not fit into a GPU are streamed from main memory.
"""

import contextlib
import gc
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedModel

from swarm.config import LoraConfig
from swarm.data.text.general_text import is_pretrained
from swarm.errors import ConfigError, SwarmError
from swarm.host.hardware.device import (
    available_bytes,
    free_device_bytes,
    has_own_memory,
    is_out_of_memory,
    release_cached_memory,
)
from swarm.inference.global_weights import GlobalWeights, Say
from swarm.model.adapters.experts import adapt_experts, fused_names
from swarm.model.adapters.linear import LoraLinear, is_linear
from swarm.model.base.tables import keep_large_tables_compact
from swarm.model.compute.autocast import fast_half_dtype
from swarm.model.fragments import find_blocks, frozen_counts
from swarm.model.lora import cast_frozen_parameters, merge_adapters, use_kernel_layout
from swarm.model.stage import Stage
from swarm.model.support.trial import with_structure
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.held_model import CPU, build_held_model
from swarm.train.memory.base_placement import BaseSizes, stream_layers
from swarm.train.memory.memory_modes import MemoryMode
from swarm.units import format_bytes

MAX_FP32_BYTES, FP32_MEMORY_SHARE = 1_000_000_000, 0.5
"""A CPU computes fastest with plain fp32 weights, so it gets them up to this size and this share of free memory"""
WORKING_BYTES, WORKING_SHARE = 2_000_000_000, 0.25
"""GPU memory that is kept for the KV cache and activations, and the largest share of the free memory that this takes"""


class Placement(NamedTuple):
    device: torch.device
    say: Say
    needs_fp32: bool = False
    """Whether the GPU has failed its check in 16 bits"""
    home: str | None = None
    """The folder that has the verdicts of the precision check"""


ModelBuilder = Callable[[Placement], PreTrainedModel]


def place_model(build: ModelBuilder, placement: Placement, *, may_use_cpu: bool) -> PreTrainedModel:
    """The model on its device, or with `may_use_cpu` on the CPU if it does not fit. Raises what `build` raises."""
    try:
        return build(placement)
    except RuntimeError as error:
        if not (is_out_of_memory(error) and may_use_cpu and placement.device != CPU):
            raise
    placement.say("the model does not fit into the GPU's free memory, so it runs on the CPU")
    gc.collect()
    model = build(placement._replace(device=CPU))
    release_cached_memory()  # a peer may be training on that GPU
    return model


def checkpoint_model(found: GlobalWeights, placement: Placement) -> PreTrainedModel:
    """The model of a checkpoint. Adapters run on their compact base, unless the model is small and on a CPU."""
    lora = found.run.model.lora
    device = placement.device
    if lora is None:
        return found.load(device).model
    if device == CPU and _is_small(sum(frozen_counts(found.held.model).values())):
        return merge_adapters(found.load().model)
    if not found.is_loaded and (layers := _layers_to_stream(found.held.model, device, placement.say)):
        held = build_held_model(
            found.run, weights_from=found.base, device=device, cache=found.cache, streamed_layers=layers
        )
        found = replace(found, held=held)
    held = found.load(device)
    model = held.model
    use_kernel_layout(model, device)
    if lora.base != "fp32" and device.type != "cpu":  # a CPU's precision was timed for training only
        _use_fast_precision(found, held.stage, placement)
    return model


def plain_model(model: Any, placement: Placement) -> PreTrainedModel:
    """A model without adapters, which is on the CPU. Its matrices are never written to."""
    device = placement.device
    say = placement.say
    with_structure(model)
    size = _weight_bytes(model)
    is_widened = model.dtype != torch.float32 and (device == CPU or placement.needs_fp32)  # 16 bits are slow on a CPU
    if device == CPU and size > (free := available_bytes()):
        say(
            f"the weights take {format_bytes(size)}, and {format_bytes(free)} of main memory are free, so they are read"
            " from disk for each token. The home folder of a run on an nf4 base needs about a third of that"
        )
    if device == CPU and _is_small(model.num_parameters()):
        model.float()
    elif (is_widened or size > _room_for_weights(device)) and _freeze(model):
        if is_widened:
            cast_frozen_parameters(model, torch.float32)
        if layers := _layers_to_stream(model, device, say):
            stream_layers(model, layers, device)
    placed: PreTrainedModel = model.to(device)
    return placed


def in_fp32_if_possible(model: Any) -> PreTrainedModel:
    """A model on the CPU, converted in place if there is enough free memory."""
    converted: PreTrainedModel = model.float() if _has_room_for_fp32(model.num_parameters()) else model
    return converted


@contextlib.contextmanager
def explained_memory_errors(do: str = "") -> Iterator[None]:
    """Turns running out of GPU memory into a SwarmError. `do`: a further remedy, which is named first."""
    try:
        yield
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        raise SwarmError(
            "the GPU has run out of memory",
            why="the model and its text need more than is free; a peer that is training holds much of it",
            do=f"{do}free the GPU (swarm pause), or use --device cpu",
        ) from None


def _has_room_for_fp32(num_values: int) -> bool:
    return torch.float32.itemsize * num_values <= FP32_MEMORY_SHARE * available_bytes()


def _is_small(num_values: int) -> bool:
    return torch.float32.itemsize * num_values <= MAX_FP32_BYTES and _has_room_for_fp32(num_values)


def _freeze(model: Any) -> bool:
    """Make the matrices of a plain model frozen layers without adapters, which compute in the type of their input.
    Returns False for a model without a stack of blocks, which stays as it is."""
    try:
        blocks = model.get_submodule(find_blocks(model)[0])
    except ConfigError:
        return False
    for block in blocks:  # blocks and their dtype are found by their parameters, and OLMo's would have none left
        block.dtype_marker = torch.nn.Parameter(torch.zeros(1, dtype=model.dtype))
    model.requires_grad_(False)
    lora = LoraConfig(base="fp32" if model.dtype == torch.float32 else "bf16")
    for parent in list(blocks.modules()):
        for name, layer in list(parent.named_children()):
            if is_linear(layer):
                setattr(parent, name, frozen := LoraLinear(layer, lora, rank=0))
                if layer.weight.dtype != frozen.base.dtype:  # such as fp16, which must not be rounded
                    frozen.base = (layer.weight.data.T if frozen.is_transposed else layer.weight.data).contiguous()
        if fused_names(parent):
            adapt_experts(parent, lora)
    keep_large_tables_compact(model)
    return True


def _use_fast_precision(found: GlobalWeights, stage: Stage, placement: Placement) -> None:
    """As in training: bfloat16 throughout, or only the products in float16, in which hidden states could overflow."""
    model: Any = stage.model
    device = placement.device
    if (half := fast_half_dtype(device)) is None:
        return
    is_bf16 = half == torch.bfloat16
    if is_bf16:
        cast_frozen_parameters(model, torch.bfloat16)
    if is_pretrained(found.run):
        mode = MemoryMode(is_bf16, autocast=True, uses_fp16=not is_bf16, adapters=True, home=placement.home)
        check = PrecisionCheck(found.run, mode, device)
        check.check_first_stage(stage, found.base)
        check.widen(model)
    if not is_bf16:
        for module in (model, model.base_model):  # losses are computed from the latter
            module.forward = torch.autocast(device.type, half)(module.forward)


def _layers_to_stream(model: Any, device: torch.device, say: Say) -> int:
    """The fewest with which a model or skeleton fits. Raises torch.OutOfMemoryError, where a driver might swap."""
    lm_head = getattr(model.get_output_embeddings(), "weight", None)
    sizes = BaseSizes.of(model, is_tied=lm_head is model.get_input_embeddings().weight)
    size = _weight_bytes(model)
    room = _room_for_weights(device)
    for layers in range(sizes.streamable_layers + 1 if has_own_memory(device) else 1):
        streamed = sizes.streamed(layers)
        if size - streamed.moved + streamed.slots <= room:
            if layers:
                say(f"the model does not fit into the GPU's free memory: streaming {layers} layers from main memory")
            return layers
    raise torch.OutOfMemoryError(f"the weights take {format_bytes(size)}")


def _weight_bytes(model: Any) -> int:
    return sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers()))


def _room_for_weights(device: torch.device) -> float:
    free = math.inf if device == CPU else free_device_bytes(device, None)
    return free - min(WORKING_BYTES, WORKING_SHARE * free)
