"""Streams the frozen matrices of some blocks from main memory, for a GPU that cannot hold the whole base.

The GPU holds two blocks. While one computes, a `Copier` brings its neighbor in the direction of the current pass, as it
does for offloaded fragments. The recomputation of a block and its backward pass follow each other, so a microbatch
copies each block twice. An LM head is streamed in slices of the size of a block, as if they were further blocks.

The base stays in pageable memory. Pinning it would round each tensor up to a power of two, and exceed what WSL2 allows.

A matrix is fetched by the product that uses it (`Matrix.fetch`), and no autograd graph keeps it. The way to fetch it is
an attribute of its tensor, so every model that shares the tensor streams too, such as that of the validation.
"""

import functools
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import torch
from torch import nn

from swarm.codec.transfer import Copier

SLOTS = 2
ALIGNMENT_BYTES = 512
"""The alignment of the GPU's allocations"""

Stored = tuple[torch.Tensor, torch.Tensor | None]
"""The values and scales of a frozen layer"""
Fetch = Callable[[], Stored]
"""Returns those tensors on the GPU, for the kernels that are launched before another block is fetched"""


class StreamableModule(nn.Module):
    """A module whose streamed tensors stay in main memory when `to` moves it."""

    def _apply(self, fn: Callable[[torch.Tensor], torch.Tensor], recurse: bool = True) -> Any:
        return super()._apply(  # type: ignore[no-untyped-call]
            lambda tensor: tensor if hasattr(tensor, "fetch") or streamed_slices(tensor) else fn(tensor), recurse
        )


def slot_bytes(tensor_bytes: Sequence[int]) -> int:
    """The GPU memory of a block with tensors of these sizes."""
    return sum(size + -size % ALIGNMENT_BYTES for size in tensor_bytes)


def stream_blocks(blocks: Sequence[Sequence[Stored]], lm_head: torch.Tensor | None, device: torch.device) -> None:
    """Stream these tensors, which are in main memory, to the device from now on. `blocks`: in the order of a forward
    pass."""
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
    """The function that fetches these values, or None unless they are of a layer in a streamed block."""
    return getattr(values, "fetch", None)


def streamed_slices(values: torch.Tensor) -> list[Fetch]:
    """The functions that fetch the consecutive slices of rows of a streamed LM head; empty for any other tensor."""
    return getattr(values, "streamed_slices", [])


class _Streamer:
    """Block i uses slot i % 2. One thread at a time computes with the model, as for any model on a GPU."""

    def __init__(self, blocks: Sequence[Sequence[Stored]], device: torch.device) -> None:
        # aliases, since the tensors refer to this object, and a cycle would delay the release of the slots
        self._sources = [[one.detach() for one in _tensors(block)] for block in blocks]
        self._has_scales = [[scales is not None for _, scales in block] for block in blocks]
        self._copier = Copier(device)
        self._slots: dict[int, tuple[int, Future[list[torch.Tensor]]]] = {}
        self._current: int | None = None
        self._layers: list[Stored] = []

    def fetch(self, block: int, layer: int) -> Stored:
        if block != self._current:
            following = block - 1 if self._current == block + 1 else block + 1
            self._current = None  # in case a copy fails
            self._layers = []
            tensors = iter(self._load(block).result())
            self._layers = [(next(tensors), next(tensors) if scaled else None) for scaled in self._has_scales[block]]
            if 0 <= following < len(self._sources):
                self._load(following)
            self._current = block
        return self._layers[layer]

    def _load(self, block: int) -> Future[list[torch.Tensor]]:
        """Begin to copy a block, unless its slot has it."""
        slot = block % SLOTS
        if slot in self._slots:
            held, copy = self._slots[slot]
            if copy.exception() is None and held == block:  # waits, so that no third block is on the GPU
                return copy
            del copy, self._slots[slot]
        copy = self._copier.to_device(self._sources[block])
        self._slots[slot] = block, copy
        return copy


def _tensors(layers: Sequence[Stored]) -> list[torch.Tensor]:
    return [tensor for layer in layers for tensor in layer if tensor is not None]
