"""Streams the frozen matrices of some blocks from main memory, for a GPU that cannot hold the whole base.

The GPU has two slots of the size of one block. While a block computes from one slot, its neighbor in the direction of
the current pass is copied to the other, on a stream of its own. The recomputation of a block and its backward pass
follow each other, so a microbatch copies each block twice. An LM head is streamed in slices that fill a slot, as if
they were further blocks.

The base stays in pageable memory, and each slot has a pinned staging buffer. Pinning the base itself would round each
tensor up to a power of two, and exceed what WSL2 allows.

A matrix is fetched by the product that uses it (`Matrix.fetch`), and no autograd graph keeps it. The way to fetch it is
an attribute of its tensor, so every model that shares the tensor streams too, such as that of the validation.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from swarm.codec.transfer import current_stream, new_stream, on_stream, staging_buffer

SLOTS = 2
ALIGNMENT_BYTES = 512
"""as that of the GPU's own allocations, which kernels may rely on"""

Stored = tuple[torch.Tensor, torch.Tensor | None]
"""the values and scales of a frozen layer"""
Fetch = Callable[[], Stored]
"""returns them on the GPU, for the kernels that are launched before another block is fetched"""


class StreamableModule(nn.Module):
    """`to` leaves its streamed tensors in main memory."""

    def _apply(self, fn: Callable[[torch.Tensor], torch.Tensor], recurse: bool = True) -> Any:
        return super()._apply(  # type: ignore[no-untyped-call]
            lambda tensor: tensor if hasattr(tensor, "fetch") or streamed_slices(tensor) else fn(tensor), recurse
        )


def pinned_bytes(num_bytes: int) -> int:
    """torch rounds pinned allocations up to a power of two."""
    return 1 << (num_bytes - 1).bit_length()


def slot_bytes(tensor_bytes: Sequence[int]) -> int:
    """The size of a slot for tensors of these sizes."""
    return sum(size + -size % ALIGNMENT_BYTES for size in tensor_bytes)


def stream_blocks(blocks: Sequence[Sequence[Stored]], lm_head: torch.Tensor | None, device: torch.device) -> None:
    """From now on these tensors, which are in main memory, are streamed. `blocks`: in the order of a forward pass."""
    size = max(slot_bytes([one.nbytes for one in _tensors(block)]) for block in blocks)
    slices = [] if lm_head is None else torch.split(lm_head, max(1, size // lm_head[0].nbytes))
    streamer = _Streamer([*blocks, *([(rows, None)] for rows in slices)], device)
    for block, layers in enumerate(blocks):
        for layer, stored in enumerate(layers):
            for tensor in _tensors([stored]):
                vars(tensor)["fetch"] = functools.partial(streamer.fetch, block, layer)
    if lm_head is not None:
        numbers = range(len(blocks), len(blocks) + len(slices))
        vars(lm_head)["streamed_slices"] = [functools.partial(streamer.fetch, number, 0) for number in numbers]


def fetcher_of(values: torch.Tensor) -> Fetch | None:
    """None unless these are the values of a layer in a streamed block."""
    return getattr(values, "fetch", None)


def streamed_slices(values: torch.Tensor) -> list[Fetch]:
    """For the consecutive slices of rows of a streamed LM head; empty for any other tensor."""
    return getattr(values, "streamed_slices", [])


class _Streamer:
    """Block i uses slot i % 2. One thread at a time computes with the model, as for any model on a GPU."""

    def __init__(self, blocks: Sequence[Sequence[Stored]], device: torch.device) -> None:
        # aliases, since the tensors refer to this object, and a cycle would delay the release of the slots
        self._sources = [[one.detach() for one in _tensors(block)] for block in blocks]
        self._device, self._copies = device, new_stream(device)
        size = max(slot_bytes([one.nbytes for one in sources]) for sources in self._sources)
        slots = [torch.empty(size, dtype=torch.uint8, device=device) for _ in range(SLOTS)]
        for slot in slots:
            slot.record_stream(self._copies)
        self._targets = [_views(slots[index % SLOTS], block) for index, block in enumerate(blocks)]
        buffers = [staging_buffer(size, torch.uint8) for _ in range(SLOTS)]
        self._staged = [_tensors(_views(buffers[index % SLOTS], block)) for index, block in enumerate(blocks)]
        self._slots, self._buffers = slots, buffers
        self._copied = [torch.get_device_module(device).Event() for _ in range(SLOTS)]
        self._in_slot: list[int | None] = [None] * SLOTS
        self._current: int | None = None

    def fetch(self, block: int, layer: int) -> Stored:
        if block != self._current:
            following = block - 1 if self._current == block + 1 else block + 1
            self._current = None  # in case a copy fails
            self._load(block)
            current_stream(self._device).wait_stream(self._copies)
            if 0 <= following < len(self._sources):
                self._load(following)
            self._current = block
        return self._targets[block][layer]

    def _load(self, block: int) -> None:
        slot = block % SLOTS
        if self._in_slot[slot] == block:
            return
        self._in_slot[slot] = None
        self._copied[slot].synchronize()  # the previous copy may still read the staging buffer
        for source, staged in zip(self._sources[block], self._staged[block], strict=True):
            staged.copy_(source)
        self._copies.wait_stream(current_stream(self._device))  # kernels may still read the slot
        with on_stream(self._copies, self._device):
            self._slots[slot].copy_(self._buffers[slot], non_blocking=True)
            self._copied[slot].record(self._copies)
        self._in_slot[slot] = block


def _views(slot: torch.Tensor, layers: Sequence[Stored]) -> list[Stored]:
    """The places of a block's tensors in a slot."""
    start = 0

    def view(like: torch.Tensor) -> torch.Tensor:
        nonlocal start
        place, start = slot[start : start + like.nbytes], start + slot_bytes([like.nbytes])
        return place.view(like.dtype).view(like.shape)

    return [(view(values), None if scales is None else view(scales)) for values, scales in layers]


def _tensors(layers: Sequence[Stored]) -> list[torch.Tensor]:
    return [tensor for layer in layers for tensor in layer if tensor is not None]
