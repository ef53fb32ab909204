"""The inner optimizer of one fragment: clips the gradient by its norm, then takes the step.

Each fragment has its own, so that a peer can add and drop fragments while it trains, and so that the arithmetic does
not depend on how the model is cut into stages (I6).

It is AdamW (adamw.py), or, where the run says so, Muon (muon.py) for the matrices of the blocks and AdamW for the rest.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from swarm.config import TrainConfig
from swarm.train.optim.adamw import StridedAdamW, adamw, ramp, step_with_ramp
from swarm.train.optim.muon import Muon


class FragmentOptimizer:
    def __init__(
        self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig, *, bits: int = 32,
        hidden: Sequence[bool] = (),
    ) -> None:
        """`bits` of AdamW's two moments: 32 or 8. `hidden`: for each parameter, whether it is a matrix within a block;
        empty: none is."""
        self._parameters, self._clip_norm = list(parameters), train.clip_norm or math.inf
        is_muons = [train.optimizer == "muon" and inside for inside in hidden or [False] * len(self._parameters)]
        self._muons = [index for index, own in enumerate(is_muons) if own]
        self._others = [index for index, own in enumerate(is_muons) if not own]
        matrices, others = ([self._parameters[index] for index in part] for part in (self._muons, self._others))
        self._exact = bits == 32 and all(p.dtype == torch.float32 for p in self._parameters)
        self._muon = Muon(matrices, train, bits=bits) if matrices else None
        self._adamw = adamw(others, train) if others and self._exact else None
        self._strided = StridedAdamW(others, train, bits=bits) if others and not self._exact else None
        self._given: list[torch.Tensor | None] | None = None
        self._scale = 1.0
        self._steps = 0

    def zero_grad(self) -> None:
        self._given = None
        for parameter in self._parameters:
            parameter.grad = None

    def set_gradients(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Use these fp32 gradients, one for each parameter, instead of the parameters' own. Those have the parameters'
        type, which may be too coarse for a sum of many microbatches."""
        self.zero_grad()
        if not self._exact:
            self._given = list(gradients)
            return
        for parameter, values in zip(self._parameters, gradients, strict=True):
            parameter.grad = values

    def norm(self) -> torch.Tensor:
        """The norm of the gradient, on its device, without waiting for that."""
        found = [gradient for gradient in self._gradients() if gradient is not None]
        if not self._exact:  # a norm in bfloat16 would be rough
            found = [torch.linalg.vector_norm(gradient, dtype=torch.float32) for gradient in found]
        return torch.nn.utils.get_total_norm(found).to(self._parameters[0].device)

    def clip(self, norm: float | None = None) -> float:
        """Clip the gradient to the run's norm. Returns its `norm` before, which is computed unless it is given; it is
        not finite where the gradient is not."""
        norm = float(self.norm()) if norm is None else norm
        scale = min(1.0, self._clip_norm / (norm + 1e-6))
        if not self._exact:
            self._scale = scale  # applied in the step, which saves one rounding
        elif scale < 1:
            on_device = self._parameters[0].new_full((), norm)
            torch.nn.utils.clip_grads_with_norm_(self._parameters, self._clip_norm, on_device)
        return norm

    def step(self, learning_rate: float) -> None:
        self._steps += 1
        gradients = self._gradients()
        if self._muon is not None:
            own = [gradients[index] for index in self._muons]
            self._muon.step(own, learning_rate * ramp(self._steps), scale=self._scale)
        if self._adamw is not None:
            step_with_ramp(self._adamw, learning_rate, number=self._steps)
        if self._strided is not None:
            own = [gradients[index] for index in self._others]
            self._strided.step(own, learning_rate * ramp(self._steps), scale=self._scale)
        self._scale = 1.0

    def _gradients(self) -> list[torch.Tensor | None]:
        return self._given if self._given is not None else [parameter.grad for parameter in self._parameters]
