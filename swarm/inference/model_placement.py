"""Places a model on the fastest device, and explains out-of-memory errors."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from transformers import PreTrainedModel

from swarm.errors import SwarmError
from swarm.host.device import available_bytes, is_out_of_memory, release_cached_memory
from swarm.inference.global_weights import GlobalWeights
from swarm.model.compute.autocast import has_fast_bf16
from swarm.model.fragments import frozen_counts
from swarm.model.lora import cast_frozen_parameters, merge_adapters
from swarm.train.holding.held_model import CPU
from swarm.units import format_bytes

FP32_MEMORY_SHARE = 0.5
"""a CPU computes fastest with plain fp32 weights, so it gets them if they take at most this share of free memory"""

ModelBuilder = Callable[[torch.device], PreTrainedModel]


def place_model(
    build: ModelBuilder, device: torch.device, *, may_use_cpu: bool, say: Callable[[str], None]
) -> PreTrainedModel:
    """The model on `device`, or with `may_use_cpu` on the CPU if it does not fit there. Raises what `build` raises."""
    try:
        return build(device)
    except RuntimeError as error:
        if not (is_out_of_memory(error) and may_use_cpu and device != CPU):
            raise
    say("the model does not fit into the GPU's free memory, so it runs on the CPU")
    gc.collect()
    model = build(CPU)
    release_cached_memory()  # a peer may be training on that GPU
    return model


def checkpoint_model(found: GlobalWeights, device: torch.device) -> PreTrainedModel:
    """The model of a checkpoint. Adapters run on their compact base, unless a CPU has memory to spare."""
    lora = found.run.model.lora
    if lora is None:
        return found.load(device).model
    is_merged = device == CPU and _has_room_for_fp32(sum(frozen_counts(found.held.model).values()))
    model = found.load(device).model
    if lora.base != "fp32" and has_fast_bf16(device):
        cast_frozen_parameters(model, torch.bfloat16)
    return merge_adapters(model) if is_merged else model


def plain_model(model: Any, device: torch.device) -> PreTrainedModel:
    """Move a model without adapters. It gets fp32 on a CPU that has the memory, since 16 bits are slow there."""
    model.to(device)
    if device == CPU and model.dtype != torch.float32 and _has_room_for_fp32(model.num_parameters()):
        model.float()
    assert isinstance(model, PreTrainedModel)
    return model


def warn_if_too_large(folder: Path, say: Callable[[str], None]) -> None:
    """Call before an export is loaded: the system may end a process that needs more main memory than there is."""
    size, free = sum(file.stat().st_size for file in folder.glob("model*.safetensors")), available_bytes()
    if size > free:
        say(
            f"the weights take {format_bytes(size)}, and {format_bytes(free)} of main memory are free, so loading them"
            " may fail. The home folder of a run with adapters on an nf4 base needs about a third of that"
        )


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
