"""Inner steps of the whole model, on this peer's own text and with its own optimizers.

If memory runs out, the batch is computed in smaller microbatches. The inner step stays the same: their gradients are
added up, in the type of the weights.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.model.compute.loss_scale import MixedPrecision
from swarm.model.fragments import FragmentSpec
from swarm.model.model_builder import CausalModel
from swarm.model.objectives.training_loss import loss_of, predictions_of, prepare_for_loss, row_shares
from swarm.model.support.balancing import with_balancing
from swarm.pipeline.oom_splitter import OomSplitter
from swarm.train.optim.optimizers import OptimizerSet


class InnerOptimizer(OptimizerSet):
    def __init__(
        self,
        model: CausalModel,
        fragments: Sequence[FragmentSpec],
        run: RunConfig,
        *,
        between: Callable[[], None] = lambda: None,
        warn: Callable[[str], None] = lambda text: None,
        optimizer_bits: int = 32,
        at_once: int = 0,
        autocast: bool = False,
    ) -> None:
        """`fragments`: all of `model`. `between` is called before each microbatch; `warn` receives messages for the
        user. `at_once`: most sequences in a microbatch; 0: the whole batch. `autocast`: compute in 16 bits."""
        super().__init__(run, warn=warn, bits=optimizer_bits)
        self._model, self._between = model, between
        self._precision = MixedPrecision(next(model.parameters()).device, autocast, warn)
        self.loss = loss_of(run)
        prepare_for_loss(model, self.loss)
        parameters = dict(model.named_parameters())
        for fragment in fragments:
            self.add(fragment, parameters)
        self._oom_splitter = OomSplitter(max_sequences=at_once or run.train.batch_sequences, warn=warn)

    def forward_backward(self, batch: Batch) -> float:
        """The mean loss of `batch`; leaves its gradient in the parameters. Raises the device's error if not even
        one sequence fits into memory."""
        return self._precision.run(
            lambda: self._oom_splitter.run(len(batch), lambda at_once: self._forward_backward(batch, at_once)),
            is_finite=lambda loss: self.has_finite_gradients(),
        )

    def set_next_mode(self, next_mode: Callable[[], str]) -> None:
        """See `OomSplitter.next_mode`."""
        self._oom_splitter.next_mode = next_mode

    def close(self) -> None:
        """Abort work that may take long, and release what it needs. Any thread may call it."""

    def _forward_backward(self, batch: Batch, at_once: int) -> float:
        self.zero_grad()
        total, count = torch.zeros((), device=self._model.device), self.loss.count(batch)
        for microbatch in batch.split(at_once):
            self._between()
            if self.loss.count(microbatch):
                total += self._accumulate(microbatch, count)
        self._precision.unscale(parameter.grad for parameter in self.parameters.values())
        return self.read_loss(total)

    def _accumulate(self, microbatch: Batch, count: int) -> torch.Tensor:
        """Add the gradient of a microbatch's share of a mean over `count` items, and return that share of the loss."""
        share = self.loss.count(microbatch) / max(1, count)
        scale = self._precision.scale
        loss = share * with_balancing(
            self._model, partial(self._loss, microbatch), partial(self._row_weights, microbatch, count)
        )
        torch.autograd.backward(loss if scale == 1 else loss * scale)
        return loss.detach()

    def _row_weights(self, microbatch: Batch, count: int) -> torch.Tensor:
        return self._precision.scale * row_shares(self.loss, microbatch, count)

    def _loss(self, microbatch: Batch) -> torch.Tensor:
        predictions = predictions_of(self._model, microbatch)
        with self._precision.autocast():
            return self.loss(predictions, microbatch)
