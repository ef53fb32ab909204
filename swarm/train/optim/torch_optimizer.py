"""Any optimizer of torch's kind as an inner optimizer, for parameters in fp32.

Such an optimizer creates its state in its first step, and may keep numbers beside tensors. So a trial step on other
weights shows what the state consists of, for the memory plan and for restoring it.
"""

import inspect
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch.utils import _pytree as pytree

from swarm.config import TrainConfig, plugins

TRIAL_VALUES = 2**16


class TorchOptimizer:
    """The run's optimizer behind the interface of `PlainAdamW`. Gradients must be in their parameters, and clipped."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig) -> None:
        self._parameters = list(parameters)
        self._train = train
        self._weight_decay = train.weight_decay
        self._optimizer = _build(self._parameters, train)
        self._has_stepped = False
        self._numbers: torch.Tensor | None = None
        """As `state` has last returned them: `_has_stepped`, and the numbers in the optimizer's state"""

    def set_weight_decay(self, weight_decay: float) -> None:
        self._weight_decay = weight_decay

    def step(
        self, gradients: Sequence[torch.Tensor | None], learning_rate: float, *, scale: float = 1.0, eps: float = 0.0
    ) -> None:
        assert scale == 1
        self._take_numbers()
        if not self._has_stepped:  # so that the state has all its parts from now on
            for parameter in self._parameters:
                parameter.grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
        for group in self._optimizer.param_groups:
            group["lr"] = learning_rate
            if "weight_decay" in group and group["params"][0].dim() >= 2:
                group["weight_decay"] = self._weight_decay
        self._optimizer.step()
        self._has_stepped = True

    def state(self) -> list[torch.Tensor]:
        """The tensors that last between steps; see `FragmentOptimizer.state`."""
        self._take_numbers()
        if not self._has_stepped:
            self._optimizer.load_state_dict(_after_trial_step(self._parameters, self._train))
        leaves = pytree.tree_leaves(self._optimizer.state_dict())
        numbers = [one for one in leaves if isinstance(one, int | float)]
        self._numbers = torch.tensor([self._has_stepped, *numbers], dtype=torch.float64)
        return [self._numbers, *filter(torch.is_tensor, leaves)]

    def _take_numbers(self) -> None:
        """Continue from what the caller of `state` has written. If it wrote nothing, drop the state of the trial."""
        if self._numbers is None:
            return
        numbers = iter(self._numbers.tolist())
        self._numbers = None
        self._has_stepped = bool(next(numbers))
        if not self._has_stepped:
            self._optimizer = _build(self._parameters, self._train)
            return

        def restored(old: float) -> float:
            new: float = next(numbers)
            return type(old)(new) if new.is_integer() else new

        state = self._optimizer.state_dict()
        self._optimizer.load_state_dict(pytree.tree_map_only((int, float, bool), restored, state))


def state_bytes(shape: Sequence[int], train: TrainConfig) -> int:
    """Measure the state of one parameter. A large one is scaled down, with the same proportions."""
    factor = min(1.0, TRIAL_VALUES / max(1, math.prod(shape))) ** (1 / max(1, len(shape)))
    small = torch.ones([math.ceil(size * factor) for size in shape])
    tensors = filter(torch.is_tensor, pytree.tree_leaves(_after_trial_step([small], train)))
    return int(sum(tensor.nbytes for tensor in tensors) * math.prod(shape) // max(1, small.numel()))


def _build(parameters: Sequence[torch.Tensor], train: TrainConfig) -> torch.optim.Optimizer:
    """Weight decay applies to matrices, not to vectors."""
    kind = train.optimizer_spec.torch_class
    matrices = [one for one in parameters if one.dim() >= 2]
    vectors = [one for one in parameters if one.dim() < 2]
    options = dict(train.optimizer_options)
    if "weight_decay" in inspect.signature(kind).parameters:
        options["weight_decay"] = train.weight_decay
    groups = [{"params": some} for some in (matrices, vectors) if some]
    optimizer: torch.optim.Optimizer = kind(groups, lr=train.learning_rate, **options)
    for group in optimizer.param_groups:
        if "weight_decay" in group and group["params"][0].dim() < 2:
            group["weight_decay"] = 0.0
    return optimizer


def _after_trial_step(parameters: Sequence[torch.Tensor], train: TrainConfig) -> dict[str, Any]:
    """The state dict of an optimizer that has taken one step on weights like these."""
    weights = [torch.nn.Parameter(torch.ones_like(one)) for one in parameters]
    for weight in weights:
        weight.grad = torch.ones_like(weight)
    with plugins.blamed("optimizer", train.optimizer_spec.name):
        optimizer = _build(weights, train)
        optimizer.step()
    return optimizer.state_dict()
