"""Where a peer with the whole model keeps the matrices of a frozen base: also as panels for a CPU with memory to spare
(model/base/cpu_panels.py), or partly in main memory for a GPU with too little (model/base/streaming.py)."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from swarm.host.hardware.memory import StreamedBytes
from swarm.model.adapters.linear import FrozenLayer, LoraLinear
from swarm.model.base import cpu_panels, streaming
from swarm.model.base.tables import compact_weights
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.sliced_head import SLICE_ROWS, is_frozen_head
from swarm.model.fragments import find_blocks
from swarm.model.frozen_matrix import Matrix, plain_matrix, values_of
from swarm.model.lora import frozen_tensors, is_adapted
from swarm.model.model_builder import CausalModel


@dataclass(frozen=True)
class BaseSizes:
    """What the memory plan needs to know for these placements. It is empty if the run has no frozen base."""

    panel_bytes: int = 0
    blocks: tuple[tuple[int, ...], ...] = ()
    """for each block, the bytes of each tensor of its matrices"""
    lm_head_bytes: int = 0
    """0 if the head cannot be streamed, or shares the memory of the embedding"""

    @classmethod
    def of(cls, skeleton: Any, *, is_tied: bool) -> BaseSizes:
        if not is_adapted(skeleton):
            return cls()
        lm_head = _compact_lm_head(skeleton)
        return cls(
            cpu_panels.PANEL_BYTES * sum(math.prod(matrix.shape) for matrix, _ in _for_panels(skeleton)),
            tuple(
                tuple(one.nbytes for layer in block for one in layer if one is not None) for block in _stored(skeleton)
            ),
            0 if is_tied or lm_head is None else lm_head.nbytes,
        )

    @property
    def streamable_layers(self) -> int:
        return len(self.blocks) + bool(self.lm_head_bytes)

    def streamed(self, layers: int) -> StreamedBytes:
        """The memory that changes if this many layers are streamed."""
        blocks = self.blocks[-layers:] if layers else ()
        sizes = [size for block in blocks for size in block] + [self.lm_head_bytes] * (layers > len(blocks))
        slot = max(map(streaming.slot_bytes, blocks), default=0)
        pinned = streaming.SLOTS * streaming.pinned_bytes(slot) if slot else 0
        return StreamedBytes(sum(sizes), pinned, streaming.SLOTS * slot)


def add_base_panels(model: CausalModel) -> None:
    for matrix, rows in _for_panels(model):
        if matrix.scales is None:
            cpu_panels.add_panels(matrix.values, rows)
        else:
            cpu_panels.add_decoded_panels(matrix.values, values_of(matrix, torch.float32))


def streamed_names(skeleton: CausalModel, layers: int) -> set[str]:
    """The frozen tensors that stay in main memory if this many layers are streamed."""
    blocks, lm_head = _streamed(skeleton, layers)
    tensors = {lm_head, *(tensor for block in blocks for layer in block for tensor in layer)}
    return {name for name, tensor in frozen_tensors(skeleton) if tensor in tensors}


def stream_layers(model: CausalModel, layers: int, device: torch.device) -> None:
    """The tensors of `streamed_names` must be in main memory, except for a head that shares the embedding's memory."""
    blocks, lm_head = _streamed(model, layers)
    streaming.stream_blocks(blocks, lm_head if lm_head is not None and lm_head.is_cpu else None, device)


def _streamed(model: CausalModel, layers: int) -> tuple[list[list[streaming.Stored]], torch.Tensor | None]:
    """The last blocks, and after all of them the head, which is copied most often: twice for each chunk of targets."""
    blocks = _stored(model)
    return blocks[-layers:] if layers else [], _compact_lm_head(model) if layers > len(blocks) else None


def _compact_lm_head(model: Any) -> torch.Tensor | None:
    weight = getattr(model.get_output_embeddings(), "weight", None)
    return weight if weight in compact_weights(model) else None


def _stored(model: CausalModel) -> list[list[streaming.Stored]]:
    return [
        [(layer.base, layer.base_scales) for layer in block.modules() if isinstance(layer, FrozenLayer)]
        for block in model.get_submodule(find_blocks(model)[0]).children()
    ]


def _for_panels(model: Any) -> Iterator[tuple[Matrix, int | None]]:
    """(matrix, rows of the slices in which it is multiplied)"""
    for layer in model.get_submodule(find_blocks(model)[0]).modules():
        if isinstance(layer, LoraLinear) and cpu_panels.gains_from_panels(layer.matrix.shape):
            yield layer.matrix, None
    lm_head = model.get_output_embeddings()
    if has_chunked_loss(model) and is_frozen_head(lm_head) and cpu_panels.gains_from_panels(lm_head.weight.shape):
        yield plain_matrix(lm_head.weight), SLICE_ROWS
