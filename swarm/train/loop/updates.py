"""What becomes of a finished gradient, at a peer with the whole model and at a pipeline stage alike.

In a `local` run the peer's optimizer takes a step. In a `sync` run the gradient goes to the averager instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping

import torch

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.train.optim.optimizers import OptimizerSet

Gradients = Mapping[str, torch.Tensor]


class LocalUpdate:
    """Both methods return False, and change nothing, if the gradient is not finite. `tokens`: of the batch; `terms`:
    the number of targets or pairs that the gradient is the mean of."""

    def __init__(self, inner: OptimizerSet, averager: Averager, before_write: Callable[[int | None], None]) -> None:
        """`before_write(fragment)` is called before the weights of a fragment change; None: of all."""
        self._inner, self._averager, self._before_write = inner, averager, before_write

    def apply_to_all(self, *, tokens: int, terms: int, between: Callable[[], None]) -> bool:
        """Use the gradients in the parameters. `between` is called after each fragment, so that rounds need not wait
        for the whole step, which takes seconds for a large model on a CPU."""
        @contextlib.contextmanager
        def within(fragment: int) -> Iterator[None]:
            with self._averager.weights_lock(fragment):
                yield
                self._averager.trained_fragment(fragment, tokens)
            between()

        self._before_write(None)
        return self._inner.step(self._averager.learning_rate(), within=within)

    def apply_to_fragment(self, fragment: int, gradients: Gradients, *, tokens: int, terms: int) -> bool:
        self._before_write(fragment)
        rate = self._averager.learning_rate()
        with self._averager.weights_lock(fragment):
            if is_finite := self._inner.step_fragment(fragment, gradients, rate):
                self._averager.trained_fragment(fragment, tokens)
        return is_finite


class SyncUpdate:
    """Has the interface of `LocalUpdate`."""

    def __init__(self, run: RunConfig, inner: OptimizerSet, averager: Averager, announce: Callable[[], object]) -> None:
        """`announce` notifies other peers that there are gradients to average."""
        self._length, self._inner, self._averager, self._announce = run.train.sequence_length, inner, averager, announce

    def apply_to_all(self, *, tokens: int, terms: int, between: Callable[[], None]) -> bool:
        if not self._inner.clip():
            return False
        gradients = {name: p.grad for name, p in self._inner.parameters.items() if p.grad is not None}
        scale_gradients(gradients, target_density(terms, tokens=tokens, length=self._length))
        self._averager.trained(tokens, gradients)
        self._announce()
        return True

    def apply_to_fragment(self, fragment: int, gradients: Gradients, *, tokens: int, terms: int) -> bool:
        scale_gradients(gradients, target_density(terms, tokens=tokens, length=self._length))
        self._averager.trained_fragment(fragment, tokens, gradients)
        self._announce()
        return True


def target_density(targets: int, *, tokens: int, length: int) -> float:
    """Tokens with a loss, as a share of those in rows of plain text: 1 there, less with prefixes or padding. `length`:
    of a row."""
    return targets / (tokens // length * (length - 1))


def scale_gradients(gradients: Gradients, density: float) -> None:
    """`sync` runs weight each peer's gradient by its tokens. The average should be that over all targets, so a gradient
    with few targets for its tokens is made smaller."""
    if density != 1:
        for values in gradients.values():
            values.mul_(density)
