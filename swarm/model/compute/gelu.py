"""The GELU of GPT-2 and GPT-J, with fewer passes over memory than in transformers and only one saved tensor."""

import math
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from transformers.activations import NewGELUActivation

_LINEAR = 2 * math.sqrt(2 / math.pi)
_CUBIC = 0.044715 * _LINEAR


def use_fast_gelu(model: nn.Module) -> None:
    for name, module in list(model.named_modules()):
        if type(module) is NewGELUActivation:
            model.set_submodule(name, FastGelu())


class FastGelu(NewGELUActivation):
    """A GELU that is faster in training. For inference it is the one of transformers, so that a model and its export
    give bit-identical outputs."""

    def forward(self, values: torch.Tensor) -> torch.Tensor:
        if not self.training:
            return super().forward(values)
        if not values.is_cpu or values.dtype != torch.float32:
            return functional.gelu(values, approximate="tanh")
        if torch.compiler.is_compiling():
            return values * torch.sigmoid(values * (_LINEAR + _CUBIC * values * values))
        if not values.requires_grad:  # the first pass of an offloaded layer, which must round as the second one does
            return _gate(values).mul_(values)
        found: torch.Tensor = _SigmoidGelu.apply(values)  # type: ignore[no-untyped-call]
        return found


def _gate(values: torch.Tensor) -> torch.Tensor:
    return torch.addcmul(values.new_full((), _LINEAR), values, values, value=_CUBIC).mul_(values).sigmoid_()


class _SigmoidGelu(torch.autograd.Function):
    """x sigmoid(2 u), which equals x (1 + tanh u) / 2. On a CPU, the tanh in torch's own GELU is several times
    slower."""

    @staticmethod
    def forward(ctx: Any, values: torch.Tensor) -> torch.Tensor:
        linear = values.new_full((), _LINEAR)
        gate = _gate(values)
        slope = torch.addcmul(linear, values, values, value=3 * _CUBIC).mul_(gate).mul_(values)
        ctx.save_for_backward(slope.lerp_(values.new_ones(()), gate))  # slope (1 - gate) + gate
        return gate.mul_(values)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> torch.Tensor:
        return torch.mul(gradients[0], ctx.saved_tensors[0])
