"""A fragment as one flat vector: where each tensor lies, and how the vector is divided into blocks.

Blocks of 256 values are the unit of quantization. Tensors that need more bits (model/fragments.py) come first, in
"fine" blocks, which are sent with 8 bits a value; all other weights follow in "coarse" blocks. A part of a round
consists of consecutive blocks. All peers derive the same layout from the run config, so shapes are never sent.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.vectors import Vector
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.round_codec import codec_of
from swarm.codec.seekable import PartShape
from swarm.codec.transfer import PINNED_BYTES, reading_stream, to_device, to_host
from swarm.config import RunConfig
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.compute import split_bf16
from swarm.model.specs import FragmentSpec

BUCKET_VALUES = PINNED_BYTES // 4

PlacedTensors = Iterable[tuple[int, torch.Tensor]]
"""(offset in the flat vector, tensor), in the order of their offsets"""


class _Chunk(NamedTuple):
    """The values [start, end) of a flattened tensor, and their place in the flat vector."""

    tensor: torch.Tensor
    start: int
    end: int
    place: slice

    def read(self) -> torch.Tensor:
        return split_bf16.read_fp32(self.tensor, self.start, self.end)


def copy_to_flat(tensors: PlacedTensors, flat: torch.Tensor) -> None:
    """Copies a fragment's tensors from their device to its flat vector in main memory.

    Each transfer makes the host wait for the device, and adapters are hundreds of small tensors. So neighbors in the
    flat vector travel together in a bucket, as gradients do in DistributedDataParallel. A large tensor fills several
    buckets."""
    for bucket in _buckets(tensors):
        if (joined := _joined(bucket)) is not None:
            to_host(joined, flat[_place_of(bucket)])
        else:
            for chunk in bucket:
                to_host(chunk.read(), flat[chunk.place])


def add_from_flat(tensors: PlacedTensors, flat: torch.Tensor) -> None:
    """Add `flat` to the tensors. What has been added is set to zero, so the call can be repeated after an error."""
    for bucket in _buckets(tensors):
        values = flat[_place_of(bucket)]
        changes = torch.split(to_device(values, bucket[0].tensor.device), [one.end - one.start for one in bucket])
        if len(bucket) > 1 and all(chunk.tensor.dtype == torch.float32 for chunk in bucket):
            torch._foreach_add_([chunk.read() for chunk in bucket], changes)
            values.zero_()
        else:
            for chunk, change in zip(bucket, changes, strict=True):
                split_bf16.add_fp32(chunk.tensor, change, chunk.start)
                flat[chunk.place].zero_()


def _joined(bucket: list[_Chunk]) -> torch.Tensor | None:
    """None for a single chunk, and if training has left no memory for a copy."""
    try:
        return torch.cat([chunk.read() for chunk in bucket]) if len(bucket) > 1 else None
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        return None


def _buckets(tensors: PlacedTensors) -> Iterator[list[_Chunk]]:
    bucket: list[_Chunk] = []
    for offset, tensor in tensors:
        for start, end in split_bf16.value_ranges(tensor):
            chunk = _Chunk(tensor, start, end, slice(offset + start, offset + end))
            if bucket and not _fits(chunk, bucket):
                yield bucket
                bucket = []
            bucket.append(chunk)
    if bucket:
        yield bucket


def _fits(chunk: _Chunk, bucket: list[_Chunk]) -> bool:
    if chunk.tensor.is_cpu or chunk.tensor.device != bucket[0].tensor.device:
        return False
    place = _place_of(bucket)
    return bool(chunk.place.start == place.stop and chunk.place.stop - place.start <= BUCKET_VALUES)


def _place_of(bucket: list[_Chunk]) -> slice:
    return slice(bucket[0].place.start, bucket[-1].place.stop)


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

    def usual_bytes(self, run: RunConfig, bits: int = 0) -> int:
        """The approximate size of one contribution, or of all results of a round, by default with the run's bits."""
        bits = bits or run.averaging.bits
        return codec_of(run, bits).usual_bytes(self.part_shape(0, self.num_blocks, bits))

    def fine_in(self, start: int, end: int) -> int:
        """Number of fine blocks among the blocks [start, end)."""
        return max(0, min(self.num_fine_blocks, end) - start)

    def part_shape(self, start: int, end: int, bits: int) -> PartShape:
        """The shape of the encoded blocks [start, end)."""
        return PartShape(end - start, self.fine_in(start, end), bits)

    def overlaps(self, start: int, end: int) -> Iterator[tuple[Slot, int, int]]:
        """Each slot with values in the range [start, end) of the flat vector, and the part of that range in it."""
        for slot in self.slots:
            if (low := max(start, slot.start)) < (high := min(end, slot.start + slot.numel)):
                yield slot, low, high

    def window(self, start: int, end: int) -> FragmentLayout:
        """The layout of the values [start, end), which are whole blocks. Slots keep the shapes of their tensors."""
        if (start, end) == (0, self.numel):
            return self
        slots = (
            Slot(slot.name, slot.shape, low - start, high - low, slot.is_lm_head)
            for slot, low, high in self.overlaps(start, end)
        )
        num_fine = self.fine_in(start // BLOCK_VALUES, end // BLOCK_VALUES)
        return FragmentLayout(tuple(slots), num_fine, (end - start) // BLOCK_VALUES)

    def read(self, tensors: Mapping[str, torch.Tensor], start: int, end: int) -> torch.Tensor:
        """The range [start, end) of `flatten`."""
        if (start, end) == (0, self.numel):
            return self.flatten(tensors)
        with self._pieces(tensors, start, end, writes=False) as pieces:
            has_padding = sum(len(piece) for _, piece in pieces) < end - start
            flat = torch.zeros(end - start) if has_padding else torch.empty(end - start)
            for offset, piece in pieces:
                with reading_stream(piece.device):
                    copy_to_flat([(offset, piece)], flat)
        return flat

    def write(self, flat: Vector, tensors: Mapping[str, torch.Tensor], start: int = 0, end: int | None = None) -> None:
        """Copy a flat vector [numel], or a range of it, to the named tensors."""
        for low, high in vectors.windows(self.numel if end is None else end, start):
            values = flat[low:high]
            with self._pieces(tensors, low, high, writes=True) as pieces:
                for offset, piece in pieces:
                    split_bf16.write_all_fp32(piece, values[offset : offset + len(piece)])

    def add(self, change: torch.Tensor, tensors: Mapping[str, torch.Tensor], start: int) -> None:
        """Add `change` to the values from `start` on. After an error, it holds what has not been added."""
        targets = [tensors[slot.name] for slot in self.slots]
        with torch.no_grad():
            if len(change) == self.numel and targets and all(map(split_bf16.is_cpu_fp32, targets)):
                torch._foreach_add_(targets, self.views_like(change, targets))  # it cannot run out of memory
                return
            with self._pieces(tensors, start, start + len(change), writes=True) as pieces:
                add_from_flat(pieces, change)

    @contextmanager
    def _pieces(
        self, tensors: Mapping[str, torch.Tensor], start: int, end: int, *, writes: bool
    ) -> Iterator[list[tuple[int, torch.Tensor]]]:
        """The flat parts of the tensors in the range [start, end), with their low bits, by their offsets in it."""
        pieces = []
        copies = []
        for slot, low, high in self.overlaps(start, end):
            tensor = tensors[slot.name]
            flat = tensor.detach().reshape(-1)
            span = slice(low - slot.start, high - slot.start)
            piece = flat[span]
            if (rest := split_bf16.low_bits_of(tensor)) is not None:
                piece.rest = rest[span]  # type: ignore[attr-defined]
            pieces.append((low - start, piece))
            if writes and not tensor.is_contiguous():
                copies.append((tensor, flat))
        try:
            yield pieces
        finally:
            for tensor, flat in copies:
                tensor.detach().copy_(flat.view_as(tensor))

    def flatten(self, tensors: Mapping[str, torch.Tensor]) -> torch.Tensor:
        """Copy named tensors of one device into a flat fp32 CPU vector [numel]."""
        flat = torch.zeros(self.numel, dtype=torch.float32)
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
        """A mask that is 1 where weight decay applies (tensors of two and more dimensions), else 0; fp32 [numel]."""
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
        """Views into a flat vector in the shapes of `tensors`, one for each slot. A slot lays out a convolution as a
        matrix."""
        return [part.view_as(tensor) for part, tensor in zip(self._split(flat), tensors, strict=True)]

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
