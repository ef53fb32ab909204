"""The interface of an inner optimizer for the matrices of a model's blocks. An `OptimizerSpec` names each."""

import pkgutil
from collections.abc import Callable, Hashable, Sequence
from typing import Protocol, runtime_checkable

import torch

from swarm.config import TrainConfig


@runtime_checkable
class MatrixOptimizer(Protocol):
    def __init__(self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig, *, bits: int) -> None: ...

    def step(self, gradients: Sequence[torch.Tensor | None], learning_rate: float, *, scale: float = 1.0) -> None: ...

    def set_weight_decay(self, weight_decay: float) -> None: ...

    def state(self) -> list[torch.Tensor]:
        """All tensors that last between steps. The memory plan counts them, and their `data` may change devices."""

    @staticmethod
    def working_values(shapes: Sequence[tuple[int, ...]]) -> int:
        """Values that a step of these matrices works on at once."""

    @staticmethod
    def step_flop(rows: int, columns: int) -> float:
        """Floating-point operations of a step of one matrix, at most."""

    def dry_runs(self) -> dict[Hashable, Callable[[], torch.Tensor]]:
        """The calls that `step` makes through `compiled.if_enabled`, by their shapes and with random inputs."""
        return {}


def matrix_optimizer(train: TrainConfig) -> type[MatrixOptimizer] | None:
    """The class that trains the matrices of the blocks, or None if AdamW trains them too."""
    name = train.optimizer_spec.implementation
    return pkgutil.resolve_name(name) if name else None
