"""The inner optimizers of the fragments that a peer holds. Their states are never averaged.

Fragments may be added and removed while the peer trains. The learning rate follows the tokens of the whole swarm.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch

from swarm.config import RunConfig
from swarm.host.hardware.device import release_cached_memory
from swarm.model.fragments import FragmentSpec
from swarm.train.optim.fragment_optimizer import FragmentOptimizer

METAL_CACHE_STEPS = 50
"""steps after which Apple's allocator is emptied: it reuses buffers of varying sizes badly, so its cache only grows"""


class OptimizerSet:
    """Use it on the training thread, or while that is stopped."""

    def __init__(self, run: RunConfig, *, warn: Callable[[str], None] = lambda text: None, bits: int = 32) -> None:
        """`bits` of AdamW's moments: 32 or 8. `warn` receives messages for the user."""
        self._train, self._warn, self._bits = run.train, warn, bits
        self._optimizers: dict[int, FragmentOptimizer] = {}
        self._was_finite, self._steps = True, 0.0
        self._norms: dict[int, list[float]] | None = None
        """by fragment, from `read_loss` until `clip`"""
        self._specs: dict[int, FragmentSpec] = {}
        self._names: dict[int, list[str]] = {}
        """fragment -> its parameters' names, in its optimizer's order"""
        self.parameters: dict[str, torch.nn.Parameter] = {}
        """of the fragments held, by name in the whole model"""

    def add(self, fragment: FragmentSpec, parameters: Mapping[str, torch.nn.Parameter]) -> None:
        """Add a fragment; its moments are zero. `parameters`: by name, at least those of the fragment."""
        held = {tensor.name: parameters[tensor.name] for tensor in fragment.tensors}
        self._optimizers[fragment.index] = FragmentOptimizer(
            list(held.values()),
            self._train,
            bits=self._bits,
            hidden=[tensor.is_hidden_matrix for tensor in fragment.tensors],
            by_token=[tensor.is_by_token for tensor in fragment.tensors],
        )
        self._names[fragment.index], self._specs[fragment.index] = list(held), fragment
        self.parameters.update(held)

    def restart(self, index: int) -> None:
        """Give a fragment a new optimizer, if it is held."""
        if index in self._specs:
            self.add(self._specs[index], self.parameters)

    def by_fragment(self) -> dict[int, FragmentOptimizer]:
        return dict(self._optimizers)

    def remove(self, fragment: FragmentSpec) -> None:
        """Remove a fragment, with its moments and gradients."""
        del self._optimizers[fragment.index], self._names[fragment.index], self._specs[fragment.index]
        for tensor in fragment.tensors:
            self.parameters.pop(tensor.name).grad = None

    def step(
        self, learning_rate: float, *, within: Callable[[int], AbstractContextManager[object]] = nullcontext
    ) -> bool:
        """Clip the gradients of the parameters and take one step, one fragment after the other, each in the context
        `within(index)`. False: a gradient is not finite, and nothing was done, since one such step would make this
        peer's weights useless until it starts again."""
        if not self.clip():
            return False
        for index, optimizer in self._optimizers.items():
            with within(index):
                optimizer.step(learning_rate)
        self._count_steps(1)
        return True

    def step_fragment(self, index: int, gradients: Mapping[str, torch.Tensor], learning_rate: float) -> bool:
        """The same for one fragment, with these mean gradients (name -> fp32) instead of those of its parameters, which
        are kept: a peer with the whole model may be in the middle of its own batch."""
        optimizer, names = self._optimizers[index], self._names[index]
        own = [self.parameters[name].grad for name in names]
        optimizer.set_gradients([gradients.get(name) for name in names])
        if is_finite := self.clip([index]):
            optimizer.step(learning_rate)
        optimizer.zero_grad()
        self._count_steps(1 / len(self._optimizers))
        for name, gradient in zip(names, own, strict=True):
            self.parameters[name].grad = gradient
        return is_finite

    def _count_steps(self, steps: float) -> None:
        self._steps += steps
        if self._steps >= METAL_CACHE_STEPS:
            self._steps = 0.0
            if any(one.is_mps for one in self.parameters.values()):
                release_cached_memory()

    def clip(self, indices: Sequence[int] | None = None) -> bool:
        """Clip the gradient of each fragment, or of these ones. False: one is not finite."""
        known, self._norms = self._norms if indices is None else None, None
        norms = known or self._read_norms(self._optimizers if indices is None else indices)[0]
        finite = all([math.isfinite(self._optimizers[index].clip(own)) for index, own in norms.items()])
        if not finite and self._was_finite:
            self._warn("a gradient was not finite: skipped that step")
        self._was_finite = finite
        return finite

    def read_loss(self, loss: torch.Tensor) -> float:
        """The value of `loss`, after its backward pass. On a GPU the norms of the gradients are read with it, so that a
        step waits for the device only once. The gradients must then stay as they are until `clip` or `step`."""
        if loss.is_cpu:
            return float(loss)
        self._norms, [value] = self._read_norms(self._optimizers, loss)
        return value

    def has_finite_gradients(self) -> bool:
        norms = self._norms or self._read_norms(self._optimizers)[0]
        return all(math.isfinite(own[0]) for own in norms.values())

    def use_eight_bits(self) -> None:
        """Give all fragments new optimizers with 8-bit moments. As at a start, their learning rate ramps up."""
        self._bits = 8
        self.zero_grad()
        for index in list(self._specs):
            self.restart(index)

    def zero_grad(self) -> None:
        self._norms = None
        for optimizer in self._optimizers.values():
            optimizer.zero_grad()

    def _read_norms(self, indices: Iterable[int], *others: torch.Tensor) -> tuple[dict[int, list[float]], list[float]]:
        """`FragmentOptimizer.norms` of these fragments, and the values of other scalars, in one copy to the host."""
        norms = {index: self._optimizers[index].norms() for index in indices}
        scalars = [*(norm for own in norms.values() for norm in own), *others]
        values = iter(torch.stack(scalars).tolist() if scalars else [])
        return {index: [next(values) for _ in own] for index, own in norms.items()}, list(values)
