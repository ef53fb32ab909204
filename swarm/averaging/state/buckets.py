"""Copies between a fragment's flat vector in main memory and its tensors on a device.

Each transfer makes the host wait for the device, and adapters are hundreds of small tensors. So neighbors in the flat
vector travel together in a bucket, as gradients do in DistributedDataParallel. A large tensor fills several buckets.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch

from swarm.codec.transfer import PINNED_BYTES, to_device, to_host
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.compute import split_bf16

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
