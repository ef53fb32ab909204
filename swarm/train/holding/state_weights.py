"""Converts between named parameters and the flat weights of global states, in slices."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.model.weight_slices import ReadValues, read_slices, write_slice


def state_reader(layouts: Mapping[int, FragmentLayout], states: Iterable[GlobalState]) -> ReadValues:
    """Reads the parameters of these states by name."""
    places = {slot.name: (state, slot.start) for state in states for slot in layouts[state.fragment].slots}

    def read(name: str, start: int, end: int) -> torch.Tensor:
        state, offset = places[name]
        return state.read_weights(offset + start, offset + end)

    return read


def flat_parts(
    layout: FragmentLayout, read: ReadValues, copies: Mapping[str, torch.Tensor] = {}
) -> Iterator[torch.Tensor]:
    """Consecutive parts of a fragment's flat weights, including the padding. The values of the parameters that `copies`
    names are also written into its tensors, so that they are read only once."""
    position = 0
    for slot in layout.slots:
        if position < slot.start:
            yield torch.zeros(slot.start - position)
        for start, values in read_slices(read, slot.name, slot.numel):
            if slot.name in copies:
                write_slice(copies[slot.name], start, values)
            yield values
        position = slot.start + slot.numel
    if position < layout.numel:
        yield torch.zeros(layout.numel - position)
