"""Copies of the weights in an optimizer's state, such as float32 master weights. They have to move with each round, or
the next step would undo it."""

from __future__ import annotations

import torch

MAX_COPY_DISTANCE = 0.1
"""as a share of the parameter's norm"""
FEWEST_COMPARED_VALUES = 16


class WeightCopies:
    @torch.no_grad()
    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        """Create it before a round writes. Copies are recognized by the largest parameter, to rule out chance."""
        states = {one: state for one, state in optimizer.state.items() if torch.is_tensor(one) and state}
        largest = max(states, key=torch.numel, default=torch.empty(0))
        keys = [key for key, value in states.get(largest, {}).items() if _is_copy(value, largest)]
        self._copies = [
            (state[key], one, one.clone())
            for one, state in states.items()
            for key in keys
            if state.get(key) is not None
        ]

    @torch.no_grad()
    def follow(self) -> None:
        for copy, parameter, before in self._copies:
            copy.add_((parameter - before).to(copy.device))


def _is_copy(value: object, parameter: torch.Tensor) -> bool:
    if not (type(value) is torch.Tensor and value.is_floating_point() and value.shape == parameter.shape):
        return False
    distance = (parameter - value.to(parameter)).norm()
    return value.numel() >= FEWEST_COMPARED_VALUES and bool(distance < MAX_COPY_DISTANCE * parameter.norm())
