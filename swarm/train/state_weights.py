"""Converts between named parameters and the flat weights of global states, in slices."""

from collections.abc import Iterable, Iterator, Mapping

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.global_state import GlobalState, stored_state
from swarm.averaging.state.layout import FragmentLayout
from swarm.model.weights.weight_slices import ReadValues, read_slices, write_slice


def state_reader(layouts: Mapping[int, FragmentLayout], states: Iterable[GlobalState]) -> ReadValues:
    """Reads the parameters of these states by name."""
    places = {slot.name: (state, slot.start) for state in states for slot in layouts[state.fragment].slots}

    def read(name: str, start: int, end: int) -> torch.Tensor:
        state, offset = places[name]
        return state.read_weights(offset + start, offset + end)

    return read


def flat_parts(
    layout: FragmentLayout, read: ReadValues, copies: Mapping[str, torch.Tensor]
) -> Iterator[tuple[int, torch.Tensor]]:
    """(offset, values) of the parts of a fragment's flat weights. The values of the parameters that `copies` names are
    also written into its tensors, so that they are read only once."""
    for slot in layout.slots:
        for start, values in read_slices(read, slot.name, slot.numel):
            if slot.name in copies:
                write_slice(copies[slot.name], start, values)
            yield slot.start + start, values


def unstored_state(fragment: int, layout: FragmentLayout, read: ReadValues, num_buffers: int) -> GlobalState:
    """A state of version 0 that calls `read` whenever it needs its weights, for example for its digest."""

    def read_flat(start: int, end: int) -> torch.Tensor:
        values = torch.zeros(end - start)
        for slot in layout.slots:
            first = max(start, slot.start)
            last = min(end, slot.start + slot.numel)
            if first < last:
                values[first - start : last - start] = read(slot.name, first - slot.start, last - slot.start)
        return values

    weights = vectors.LazyVector(layout.numel, read_flat)
    return stored_state(fragment, [weights, *[vectors.zeros(layout.numel)] * num_buffers])
