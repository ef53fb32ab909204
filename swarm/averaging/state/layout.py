"""A fragment as one flat vector: where each tensor lies, and how the vector is divided into blocks.

Blocks of 256 values are the unit of quantisation. Tensors that need more bits (model/fragments.py) come first, in
"fine" blocks, which are sent with 8 bits a value; all other weights follow in "coarse" blocks. A part of a round
consists of consecutive blocks. All peers derive the same layout from the run config, so shapes are never sent.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch

from swarm.averaging.state.buckets import copy_to_flat
from swarm.averaging.state.vectors import Vector
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.transfer import reading_stream
from swarm.model.compute import split_bf16
from swarm.model.specs import FragmentSpec


@dataclass(frozen=True)
class Slot:
    """Where one tensor lies in the flat vector: `start` and `numel` in values."""

    name: str
    shape: tuple[int, ...]
    start: int
    numel: int
    is_lm_head: bool = False


@dataclass(frozen=True)
class FragmentLayout:
    """Where each tensor of a fragment lies. The first `num_fine_blocks` of the `num_blocks` keep more bits."""

    slots: tuple[Slot, ...]
    num_fine_blocks: int
    num_blocks: int

    @property
    def numel(self) -> int:
        """Values in the flat vector, including the padding after the fine and after the coarse tensors."""
        return self.num_blocks * BLOCK_VALUES

    @property
    def num_parameters(self) -> int:
        return sum(slot.numel for slot in self.slots)

    def usual_bytes(self, bits: int) -> int:
        """The approximate compressed size of one contribution, or of all results of a round."""
        return compress.usual_bytes(self.num_fine_blocks, self.num_blocks - self.num_fine_blocks, bits)

    def fine_in(self, start: int, end: int) -> int:
        """Number of fine blocks among the blocks [start, end)."""
        return max(0, min(self.num_fine_blocks, end) - start)

    def flatten(self, tensors: Mapping[str, torch.Tensor], out: torch.Tensor | None = None) -> torch.Tensor:
        """Copy named tensors of one device into a flat fp32 CPU vector [numel]: `out`, or a new one of zeros."""
        flat = torch.zeros(self.numel, dtype=torch.float32) if out is None else out
        sources = [tensors[slot.name] for slot in self.slots]
        if all(map(split_bf16.is_cpu_fp32, sources)):
            with torch.no_grad():
                for target, source in zip(self.views_like(flat, sources), sources, strict=True):
                    target.copy_(source)
            return flat
        sources = [split_bf16.flat_alias(tensors[slot.name], slot.numel) for slot in self.slots]
        with reading_stream(sources[0].device):
            copy_to_flat(zip((slot.start for slot in self.slots), sources, strict=True), flat)
        return flat

    def decay_mask(self) -> torch.Tensor:
        """1 where weight decay applies (tensors of two and more dimensions), else 0; fp32 [numel]."""
        mask = torch.zeros(self.numel)
        for slot in self.slots:
            if len(slot.shape) >= 2:
                mask[slot.start : slot.start + slot.numel] = 1.0
        return mask

    def views(self, flat: Vector) -> Iterable[tuple[str, torch.Tensor]]:
        """Each tensor's view into a flat vector [numel]. A lazy vector is read one tensor at a time."""
        if not isinstance(flat, torch.Tensor):
            return ((slot.name, flat[slot.start : slot.start + slot.numel].view(slot.shape)) for slot in self.slots)
        return ((slot.name, part.view(slot.shape)) for slot, part in zip(self.slots, self._split(flat), strict=True))

    def views_like(self, flat: torch.Tensor, tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        """The same views in the shapes of `tensors`, one for each slot. A slot lays out a convolution as a matrix."""
        return [part.view_as(tensor) for part, tensor in zip(self._split(flat), tensors, strict=True)]

    def gaps(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """Views of the padding in a flat vector."""
        ends = [0, *(slot.start + slot.numel for slot in self.slots)]
        starts = [*(slot.start for slot in self.slots), self.numel]
        return [flat[end:start] for end, start in zip(ends, starts, strict=True) if end < start]

    def _split(self, flat: torch.Tensor) -> Sequence[torch.Tensor]:
        """One call for all slots, since adapters have hundreds of small ones."""
        return flat.tensor_split([at for slot in self.slots for at in (slot.start, slot.start + slot.numel)])[1::2]


def fragment_layout(fragment: FragmentSpec) -> FragmentLayout:
    """The layout that all peers use for this fragment."""
    slots, start = [], 0
    fine_blocks = 0
    for fine in (True, False):
        for tensor in fragment.tensors:
            if tensor.needs_more_bits == fine:
                numel = 1
                for size in tensor.shape:
                    numel *= size
                slots.append(Slot(tensor.name, tensor.shape, start, numel, tensor.is_lm_head))
                start += numel
        start = -(-start // BLOCK_VALUES) * BLOCK_VALUES
        if fine:
            fine_blocks = start // BLOCK_VALUES
    return FragmentLayout(tuple(slots), fine_blocks, start // BLOCK_VALUES)
