"""Reads the parameters of a model in slices, wherever they are stored, so that no large one is ever whole in fp32."""

from collections.abc import Callable, Iterator

import torch

from swarm.codec.transfer import to_device
from swarm.model.compute import split_bf16

SLICE_VALUES = 2**22

ReadValues = Callable[[str, int, int], torch.Tensor]
"""(name, start, end) -> these values of the flattened parameter, in fp32 on the CPU. The caller must not modify them"""


def read_slices(read: ReadValues, name: str, numel: int) -> Iterator[tuple[int, torch.Tensor]]:
    """(start, values) of consecutive slices of a parameter."""
    for start in range(0, numel, SLICE_VALUES):
        yield start, read(name, start, min(numel, start + SLICE_VALUES))


def write_slice(target: torch.Tensor, start: int, values: torch.Tensor) -> None:
    """Write fp32 values from the CPU into a contiguous tensor of any device and precision."""
    values = to_device(values, target.device)
    for first, end in split_bf16.value_ranges(values):
        split_bf16.write_fp32(target, start + first, values[first:end])


def read_into(target: torch.Tensor, read: ReadValues, name: str) -> None:
    """Set all values of `target` to those of a parameter."""
    if not target.is_contiguous():  # some families' loaders transpose their tensors
        split_bf16.write_all_fp32(target, read(name, 0, target.numel()))
        return
    for start, values in read_slices(read, name, target.numel()):
        write_slice(target, start, values)
