"""Inner steps of the whole model, on this peer's own text and with its own optimizers.

Where memory runs out, the batch is computed in smaller microbatches. The inner step stays the same: their gradients are
added up, in the type of the weights.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.model.compute.autocast import bf16_autocast
from swarm.model.fragments import FragmentSpec
from swarm.model.model_builder import CausalModel
from swarm.model.objectives.training_loss import loss_of, predictions_of, prepare_for_loss, row_shares
from swarm.model.support.balancing import with_balancing
from swarm.pipeline.oom_splitter import OomSplitter
from swarm.train.optim.optimizers import OptimizerSet


class InnerOptimizer(OptimizerSet):
    def __init__(
        self, model: CausalModel, fragments: Sequence[FragmentSpec], run: RunConfig, *,
        between: Callable[[], None] = lambda: None, warn: Callable[[str], None] = lambda text: None,
        optimizer_bits: int = 32, at_once: int = 0, autocast: bool = False,
    ) -> None:
        """`fragments`: all of `model`. `between` is called before each microbatch; `warn` gets what a person should
        know. `at_once`: sequences of a microbatch, at most; 0: the whole batch. `autocast`: compute in bfloat16."""
        super().__init__(run, warn=warn, bits=optimizer_bits)
        self._model, self._between, self._autocast = model, between, autocast
        self.loss = loss_of(run)
        prepare_for_loss(model, self.loss)
        parameters = dict(model.named_parameters())
        for fragment in fragments:
            self.add(fragment, parameters)
        self._oom_splitter = OomSplitter(max_sequences=at_once or run.train.batch_sequences, warn=warn)

    def forward_backward(self, batch: Batch) -> float:
        """The mean loss of `batch`; leaves its gradient in the parameters. Raises torch.OutOfMemoryError if not even
        one sequence fits."""
        return self._oom_splitter.run(len(batch), lambda at_once: self._forward_backward(batch, at_once))

    def close(self) -> None:
        """Abort work that may take long, and release what it needs. Any thread may call it."""

    def _forward_backward(self, batch: Batch, at_once: int) -> float:
        self.zero_grad()
        total, count = torch.zeros((), device=self._model.device), self.loss.count(batch)
        for microbatch in batch.split(at_once):
            self._between()
            share = self.loss.count(microbatch) / max(1, count)
            if not share:
                continue
            loss = share * with_balancing(
                self._model, partial(self._loss, microbatch), partial(row_shares, self.loss, microbatch, count)
            )
            torch.autograd.backward(loss)
            total += loss.detach()
        return float(total)

    def _loss(self, microbatch: Batch) -> torch.Tensor:
        predictions = predictions_of(self._model, microbatch)
        with bf16_autocast(self._model.device, self._autocast):
            return self.loss(predictions, microbatch)
