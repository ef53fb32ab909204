"""Inner steps of the fragments of a stage, with the gradients of microbatches from this and other peers.

A fragment takes a step when its microbatches have as many tokens as an inner step of a peer with the whole model. The
gradient is that of the mean loss over all targets in them. `sync` runs have no inner steps: there, gradients go to the
averager at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.pipeline.compute import StageCompute
from swarm.train.loop.updates import LocalUpdate, SyncUpdate
from swarm.train.optim.optimizers import OptimizerSet


class StageSteps:
    """On the training thread only."""

    def __init__(
        self, run: RunConfig, inner: OptimizerSet, compute: StageCompute, averager: Averager, *,
        announce: Callable[[], object] = lambda: None,
    ) -> None:
        """`announce` notifies other peers that there are gradients to average, which `sync` runs wait for."""
        self._run, self._inner, self._compute = run, inner, compute
        self.is_sync = run.averaging.mode == "sync"
        self.update: LocalUpdate | SyncUpdate = (
            SyncUpdate(run, inner, averager, announce) if self.is_sync
            else LocalUpdate(inner, averager, compute.before_write)
        )
        """a peer with the whole model also uses it for its own batches"""
        self._quota = 1 if self.is_sync else run.train.batch_sequences * run.train.sequence_length
        self.weighted_tokens = 0.0
        """tokens trained here, times the share of the run's fragments that this peer computed: over all peers of a
        microbatch this adds up to its tokens"""

    def restart_optimizer(self, fragment: int) -> None:
        self._inner.restart(fragment)

    def step_due(self) -> None:
        """Take a step for each fragment that has enough tokens."""
        self._take(self._quota)

    def step_rest(self, fragment: int | None = None) -> None:
        """Take a step with the remaining tokens, because this peer leaves or drops `fragment`."""
        self._take(1, None if fragment is None else [fragment])

    def _take(self, quota: int, fragments: Collection[int] | None = None) -> None:
        for fragment in fragments or self._compute.fragments:
            if self._compute.gradients.tokens(fragment) < quota:
                continue
            terms = self._compute.gradients.targets(fragment)
            gradients, tokens = self._compute.gradients.take(fragment)
            if self.update.apply_to_fragment(fragment, gradients, tokens=tokens, terms=terms):
                self.weighted_tokens += tokens / self._run.fragments
