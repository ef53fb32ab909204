"""Inner steps of the fragments of a stage, with the gradients of microbatches from this and other peers.

A fragment takes a step when its microbatches have as many tokens as an inner step of a peer with the whole model. The
gradient is that of the mean loss over all targets in them. `sync` runs have no inner steps: there, gradients go to the
averager at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import torch

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.pipeline.compute import StageCompute
from swarm.train.optim.optimizers import OptimizerSet


class StageSteps:
    """On the training thread only."""

    def __init__(
        self, run: RunConfig, inner: OptimizerSet, compute: StageCompute, averager: Averager, *,
        announce: Callable[[], object] = lambda: None,
    ) -> None:
        """`announce`: tells other peers that there are gradients to average; in `sync` runs they wait for that."""
        self._run, self._inner, self._compute, self._averager = run, inner, compute, averager
        self._announce = announce
        self.is_sync = run.averaging.mode == "sync"
        self._length = run.train.sequence_length
        self._quota = 1 if self.is_sync else run.train.batch_sequences * self._length
        self.weighted_tokens = 0.0
        """tokens trained here, times the share of the run's fragments that this peer computed: over all peers of a
        microbatch this adds up to its tokens"""

    def restart_optimizer(self, fragment: int) -> None:
        self._inner.restart(fragment)

    def step_due(self) -> None:
        """A step of each fragment that has enough tokens."""
        self._take(self._quota)

    def step_rest(self, fragment: int | None = None) -> None:
        """A step with the tokens that there are, because this peer leaves, or drops `fragment`."""
        self._take(1, None if fragment is None else [fragment])

    def _take(self, quota: int, fragments: Collection[int] | None = None) -> None:
        for fragment in fragments or self._compute.fragments:
            if self._compute.gradients.tokens(fragment) < quota:
                continue
            targets = self._compute.gradients.targets(fragment)
            gradients, tokens = self._compute.gradients.take(fragment)
            if self.is_sync:
                scale_gradients(gradients, target_density(targets, tokens=tokens, length=self._length))
                self._averager.trained_fragment(fragment, tokens, gradients)
                self._announce()
            else:
                self._compute.before_write(fragment)
                rate = self._averager.learning_rate()
                with self._averager.weights_lock(fragment):
                    if not self._inner.step_fragment(fragment, gradients, rate):
                        continue
                    self._averager.trained_fragment(fragment, tokens)
            self.weighted_tokens += tokens / self._run.fragments


def target_density(targets: int, *, tokens: int, length: int) -> float:
    """Tokens with a loss, as a share of those in rows of plain text: 1 there, less with prefixes or padding. `length`:
    of a row."""
    return targets / (tokens // length * (length - 1))


def scale_gradients(gradients: Mapping[str, torch.Tensor], density: float) -> None:
    """For `sync` runs, which weight each peer's gradient by its tokens. The average should be that over all targets, so
    a gradient with few targets for its tokens is made smaller."""
    if density != 1:
        for values in gradients.values():
            values.mul_(density)
