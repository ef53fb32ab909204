"""Moves the copies of the weights in an optimizer's state with each round."""

import torch

from swarm.api.loop.model_parts import local_part

MAX_COPY_DISTANCE = 0.1
"""as a share of the parameter's norm"""
FEWEST_COMPARED_VALUES = 16


class WeightCopies:
    """Copies of the weights in an optimizer's state, such as float32 master weights. They have to move with each round,
    or the next step would undo it.

    Create it before a round writes. Copies are recognized by the largest parameter, to rule out chance."""

    @torch.no_grad()
    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        states = {one: state for one, state in optimizer.state.items() if torch.is_tensor(one) and state}
        largest = max(states, key=lambda one: local_part(one).numel(), default=torch.empty(0))
        keys = [key for key, value in states.get(largest, {}).items() if _is_copy(value, local_part(largest))]
        self._copies = [
            (local_part(state[key]), one, local_part(one).clone())
            for one, state in states.items()
            for key in keys
            if state.get(key) is not None
        ]

    @torch.no_grad()
    def follow(self, *, clears_state: bool = False) -> None:
        """`clears_state`: this peer's steps were discarded, and the optimizer's moments belong to those."""
        for copy, parameter, before in self._copies:
            copy.add_((local_part(parameter) - before).to(copy.device))
        if clears_state:
            self._optimizer.state.clear()


def _is_copy(value: object, parameter: torch.Tensor) -> bool:
    value = local_part(value) if isinstance(value, torch.Tensor) else value
    if not (type(value) is torch.Tensor and value.is_floating_point() and value.shape == parameter.shape):
        return False
    if value.numel() < FEWEST_COMPARED_VALUES:
        return False
    limit = MAX_COPY_DISTANCE * parameter.norm()
    # Each round asks this, and the first rows of a moment are already too far away.
    return all((parameter[:rows] - value[:rows].to(parameter)).norm() < limit for rows in (len(value) // 16, None))
