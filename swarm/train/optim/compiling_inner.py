"""Inner steps whose blocks, loss and matrix optimizer are compiled where that pays (compile_trials.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.model.chunked_loss import LINEAR_LM_HEADS
from swarm.model.compute import compiled
from swarm.model.compute.cpu_attention import slice_compiled_attention
from swarm.model.compute.segment_attention import are_causal
from swarm.model.fragments import FragmentSpec
from swarm.model.model_builder import CausalModel
from swarm.model.recompute import is_compiled, plain_forward, train_blocks_with
from swarm.train.optim.compile_trials import CompileTrials
from swarm.train.optim.inner import InnerOptimizer

FEWEST_PARAMETERS = 500_000
"""A smaller model is a first try, which should not pause for a compiler"""
COMPILER_BYTES = 600 * 2**20
OPTIMIZER_STEPS = "optimizer steps"


def may_gain_from_compiling(run: RunConfig, model: CausalModel, *, free_bytes: int) -> bool:
    """Other families have shapes that depend on the data, as with experts. `free_bytes` are of main memory."""
    return (
        run.averaging.method.is_long
        and run.model.lora is None
        and model.config.model_type in LINEAR_LM_HEADS
        and model.num_parameters() >= FEWEST_PARAMETERS
        and free_bytes >= COMPILER_BYTES
        and not is_compiled(model)
    )


class CompilingOptimizer(InnerOptimizer):
    def __init__(
        self,
        model: CausalModel,
        fragments: Sequence[FragmentSpec],
        run: RunConfig,
        *,
        trials: CompileTrials,
        **options: Any,
    ) -> None:
        super().__init__(model, fragments, run, **options)
        self._trials = trials

    def step(
        self, learning_rate: float, *, within: Callable[[int], AbstractContextManager[object]] = nullcontext
    ) -> bool:
        with self._trials.timing([OPTIMIZER_STEPS]), compiled.enabled(self._trials.is_compiled(OPTIMIZER_STEPS)):
            return super().step(learning_rate, within=within)

    def _forward_backward(self, batch: Batch, at_once: int) -> float:
        kinds = []
        for microbatch in batch.split(at_once):
            kinds.append(_kind_of(microbatch))
            # The remainder of a step changes its size with the speed of a slow peer.
            is_remainder = len(microbatch) < min(at_once, len(batch))
            if self.loss.count(microbatch) and not is_remainder:
                self._trials.try_if_due(kinds[-1], partial(self._gradients_of, microbatch))
        dry_runs = {key: run for one in self._optimizers.values() for key, run in one.dry_runs().items()}
        if dry_runs:
            self._trials.try_if_due(OPTIMIZER_STEPS, lambda: (run() for run in dry_runs.values()))
        with self._trials.timing(kinds, tokens=batch.numel()):
            try:
                return super()._forward_backward(batch, at_once)
            except Exception as error:  # an unusual mask is compiled after the trial, and memory may run out
                if not any(map(self._trials.is_compiled, kinds)):
                    raise
                self._trials.give_up(error)
            return super()._forward_backward(batch, at_once)

    def _accumulate(self, microbatch: Batch, count: int) -> torch.Tensor:
        with compiled.enabled(self._trials.is_compiled(_kind_of(microbatch))):
            return super()._accumulate(microbatch, count)

    def _gradients_of(self, microbatch: Batch) -> Iterator[torch.Tensor]:
        train_blocks_with(self._model, plain_forward)
        if self._model.device.type == "cpu":
            slice_compiled_attention()
        self.zero_grad()
        super()._accumulate(microbatch, self.loss.count(microbatch))
        return (one.grad for one in self.parameters.values() if one.grad is not None)


def _kind_of(microbatch: Batch) -> str:
    rows, length = microbatch.tokens.shape
    packing = "" if are_causal(microbatch.segments) else "packed "
    return f"{packing}microbatches of {rows} x {length} tokens"
