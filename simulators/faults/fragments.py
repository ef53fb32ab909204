"""The small fragments of simulated runs, and their initial states."""

import torch

from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.model.specs import FragmentSpec, TensorSpec


def layouts_with(rows: tuple[int, ...]) -> tuple[FragmentLayout, ...]:
    return tuple(
        fragment_layout(
            FragmentSpec(
                index,
                (index, index + 1),
                (
                    TensorSpec(f"{index}.bias", (10,), needs_more_bits=True),
                    TensorSpec(f"{index}.matrix", (count, 40), needs_more_bits=False),
                ),
            )
        )
        for index, count in enumerate(rows)
    )


def start_of(layout: FragmentLayout) -> torch.Tensor:
    """The initial weights of a fragment, fp32 [numel]."""
    return layout.flatten(
        {slot.name: torch.randn(slot.shape, generator=torch.Generator().manual_seed(3)) for slot in layout.slots}
    )


def starts_of(layouts: tuple[FragmentLayout, ...], num_buffers: int = 1) -> tuple[GlobalState, ...]:
    return tuple(initial_state(index, start_of(layout), num_buffers) for index, layout in enumerate(layouts))
