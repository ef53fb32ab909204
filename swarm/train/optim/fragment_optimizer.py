"""The inner optimizer of one fragment: clips the gradient by its norm, then takes the step.

Each fragment has its own, so that a peer can add and drop fragments while it trains, and so that the arithmetic does
not depend on how the model is cut into stages (I6).

It is AdamW (adamw.py), or, if the run says so, Muon (muon.py) for the matrices of the blocks and AdamW for the rest.
A peer without memory for their moments uses adafactor.py for all matrices. Any other optimizer that the run
names trains all parameters (torch_optimizer.py).

AdamW takes steps of the same length however small a gradient is. The LM head's row for a token that a peer has not seen
lately has a tiny gradient, which makes that token less likely. For a rare token most peers take that step, and outweigh
the few that have seen it. With `train.embedding_epsilon`, such rows move in proportion to their gradient instead.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import torch

from swarm.config import TrainConfig
from swarm.train.optim.adafactor import Adafactor
from swarm.train.optim.adamw import EPS, PlainAdamW, StridedAdamW, ramp
from swarm.train.optim.matrix_optimizer import MatrixOptimizer, matrix_optimizer
from swarm.train.optim.torch_optimizer import TorchOptimizer

NO_MOMENTS = 0
"""The number of optimizer bits that selects Adafactor"""

_Elementwise = PlainAdamW | StridedAdamW | Adafactor | TorchOptimizer


class _ParameterGroup(NamedTuple):
    indices: list[int]
    optimizer: MatrixOptimizer | _Elementwise
    rate_factor: float = 1.0


class FragmentOptimizer:
    """The inner optimizer of one fragment.

    `bits` is the size of AdamW's two moments: 32, 8 or `NO_MOMENTS`. `hidden` and `by_token` have the flags of
    `TensorSpec` for each parameter. An empty sequence means that the flag is false for all."""

    def __init__(
        self,
        parameters: Sequence[torch.nn.Parameter],
        train: TrainConfig,
        *,
        bits: int = 32,
        hidden: Sequence[bool] = (),
        by_token: Sequence[bool] = (),
    ) -> None:
        self._parameters, self._train = list(parameters), train
        self._clip_norm = train.clip_norm or math.inf
        self._exact = bits == 32 and all(p.dtype == torch.float32 for p in self._parameters)
        is_lean = bits == NO_MOMENTS

        def elementwise_of(indices: Sequence[int]) -> _Elementwise:
            own = [self._parameters[index] for index in indices]
            if train.optimizer_spec.torch_class:
                return TorchOptimizer(own, train)
            if is_lean and own[0].ndim >= 2:
                return Adafactor(own, train)
            return PlainAdamW(own, train) if self._exact else StridedAdamW(own, train, bits=bits)

        kind = None if is_lean else matrix_optimizer(train)
        matrices = [index for index, inside in enumerate(hidden) if inside and kind]
        self._embeddings = {
            index: elementwise_of([index]) for index, own in enumerate(by_token) if own and train.embeddings_differ
        }
        others = sorted(set(range(len(self._parameters))) - {*matrices, *self._embeddings})
        separates_vectors = is_lean or train.vector_rate != 1
        vectors = [index for index in others if separates_vectors and self._parameters[index].ndim < 2]
        others = sorted(set(others) - set(vectors))
        self._groups: list[_ParameterGroup] = []
        if kind and matrices:
            self._groups.append(
                _ParameterGroup(matrices, kind([self._parameters[index] for index in matrices], train, bits=bits))
            )
        if others:
            self._groups.append(_ParameterGroup(others, elementwise_of(others)))
        if vectors:
            self._groups.append(_ParameterGroup(vectors, elementwise_of(vectors), train.vector_rate))
        self._scale = 1.0
        self._embedding_norms: dict[int, float] = {}
        """The norms of the embeddings' clipped gradients, by index of the parameter"""
        self.steps = 0

    def zero_grad(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def gradients(self) -> list[torch.Tensor | None]:
        return [parameter.grad for parameter in self._parameters]

    def set_gradients(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Use these gradients, one for each parameter. Those of bfloat16 parameters may be fp32."""
        for parameter, values in zip(self._parameters, gradients, strict=True):
            parameter.grad = None
            if values is not None:
                parameter.grad_dtype = values.dtype
                parameter.grad = values

    def norms(self) -> list[torch.Tensor]:
        """The norm of the whole gradient, then that of each embedding with its own step size. They stay on the device,
        so that the caller can read those of all fragments with one wait."""
        gradients = self.gradients()
        present = {index: gradient for index, gradient in enumerate(gradients) if gradient is not None}
        if not present:
            return [torch.zeros((), device=self._parameters[0].device)] * (1 + len(self._embeddings))
        # in fp32, because a norm in bfloat16 would be rough
        norms = dict(zip(present, torch._foreach_norm(list(present.values()), 2, dtype=torch.float32), strict=True))
        total = torch.linalg.vector_norm(torch.stack(list(norms.values())))
        return [total, *(norms.get(index, total) for index in self._embeddings)]

    def clip(self, norms: Sequence[float] | None = None) -> float:
        """Clip the gradient to the run's norm. Returns its norm before that, which is not finite if the gradient is
        not. `norms`: the values of `norms()`, if the caller has read them."""
        norm, *of_embeddings = torch.stack(self.norms()).tolist() if norms is None else norms
        scale = min(1.0, self._clip_norm / (norm + 1e-6))
        self._embedding_norms = {index: scale * one for index, one in zip(self._embeddings, of_embeddings, strict=True)}
        if not self._exact:
            self._scale = scale  # applied in the step, which saves one rounding
        elif scale < 1:
            on_device = self._parameters[0].new_full((), norm)
            torch.nn.utils.clip_grads_with_norm_(self._parameters, self._clip_norm, on_device)
        return float(norm)

    def step(self, learning_rate: float) -> None:
        self.steps += 1
        gradients, rate = self.gradients(), learning_rate * ramp(self.steps, self._train.ramp_steps)
        for index, adamw in self._embeddings.items():
            if (gradient := gradients[index]) is not None:
                norm = self._embedding_norms.pop(index, None)
                if norm is None:  # a step without `clip`
                    norm = float(torch.linalg.vector_norm(gradient))
                eps = EPS + self._train.embedding_epsilon * norm / math.sqrt(gradient.numel())
                adamw.step([gradient], rate * self._train.embedding_rate, scale=self._scale, eps=eps)
        for indices, optimizer, rate_factor in self._groups:
            optimizer.step([gradients[index] for index in indices], rate * rate_factor, scale=self._scale)
        self._scale = 1.0

    def state(self) -> list[torch.Tensor]:
        """The tensors that, with `steps`, are the optimizer's whole state. They are not copies: write to them to
        restore a state."""
        return [tensor for optimizer in self._optimizers() for tensor in optimizer.state()]

    def set_weight_decay(self, weight_decay: float) -> None:
        for optimizer in self._optimizers():
            optimizer.set_weight_decay(weight_decay)

    def dry_runs(self) -> dict[Hashable, Callable[[], torch.Tensor]]:
        """The work that can be compiled, as in `MatrixOptimizer.dry_runs`. AdamW has a fused kernel, so it needs no
        compiler."""
        return next((one.dry_runs() for one in self._optimizers() if isinstance(one, MatrixOptimizer)), {})

    def _optimizers(self) -> list[MatrixOptimizer | _Elementwise]:
        return [*self._embeddings.values(), *(group.optimizer for group in self._groups)]
