"""Where a peer keeps the matrices of a frozen base: also as panels for a CPU with memory to spare
(model/base/cpu_panels.py), or partly in main memory for a GPU with too little (model/base/streaming.py)."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from swarm.host.hardware.offload_memory import PINNED_BYTES
from swarm.host.hardware.workload import StreamedBytes
from swarm.model.adapters.linear import FrozenLayer, LoraLinear
from swarm.model.base import cpu_panels, streaming
from swarm.model.base.frozen_matrix import Matrix, plain_matrix, values_of
from swarm.model.base.tables import compact_weights
from swarm.model.chunked_loss import has_chunked_loss, is_capped
from swarm.model.compute.sliced_head import SLICE_ROWS, is_frozen_head
from swarm.model.fragments import find_blocks
from swarm.model.lora import frozen_tensors, is_adapted
from swarm.model.model_builder import CausalModel


@dataclass(frozen=True)
class BaseSizes:
    """What the memory plan needs to know for these placements. It is empty if the run has no frozen base."""

    panel_bytes: int = 0
    blocks: tuple[tuple[int, ...], ...] = ()
    """The bytes of each tensor of each block's matrices"""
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
        """The memory that changes if this many layers of the whole model are streamed."""
        blocks = self.blocks[-layers:] if layers else ()
        return _streamed_bytes(blocks, self.lm_head_bytes if layers > len(blocks) else 0, streaming.SLOTS)

    def streamed_stage(self, layers: Iterable[int]) -> StreamedBytes:
        """The memory for streaming in a stage, which streams all of these layers. While it moves, there are slots for
        the old stage, the fragment that it loads, and the new stage."""
        return _streamed_bytes([self.blocks[layer] for layer in layers], 0, 3 * streaming.SLOTS)


def _streamed_bytes(blocks: Sequence[Sequence[int]], lm_head_bytes: int, slots: int) -> StreamedBytes:
    slot = max(map(streaming.slot_bytes, blocks), default=0)
    pinned = PINNED_BYTES if slot else 0
    return StreamedBytes(sum(map(sum, blocks)) + lm_head_bytes, pinned, slots * slot)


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
    """Stream the frozen tensors of these layers to the device. The tensors of `streamed_names` must be in main memory,
    except for a head that shares the embedding's memory."""
    blocks, lm_head = _streamed(model, layers)
    held = [block for block in blocks if block]
    streaming.stream_blocks(held, lm_head if lm_head is not None and lm_head.is_cpu else None, device)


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
    is_sliced = has_chunked_loss(model) and not is_capped(model) and is_frozen_head(lm_head)
    if is_sliced and cpu_panels.gains_from_panels(lm_head.weight.shape):
        yield plain_matrix(lm_head.weight), SLICE_ROWS
