"""Measures a run's original and trained model at a peer that does not hold the whole model in memory.

A model that is too large to train on one machine often fits for inference. One that does not is loaded a fragment at a
time, which gives its losses but no answers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig
from swarm.evaluation.exam import Exam, Outcome
from swarm.host.device import is_out_of_memory
from swarm.model.base.tables import activation_dtype
from swarm.model.compute.segment_attention import attention_inputs, targets_of
from swarm.model.fragments import frozen_counts
from swarm.model.model_builder import CausalModel
from swarm.model.skeleton import build_skeleton
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.held_model import HeldModel, build_held_model, load_states, matches_start

BASE_BYTES = {"fp32": 4.0, "bf16": 2.0, "nf4": 0.6}
MEMORY_SHARE = 0.6
"""Of the free memory, for weights"""


@dataclass(frozen=True)
class StoredModel:
    run: RunConfig
    states: Sequence[GlobalState]
    base: str | None
    device: torch.device
    cache: BaseCache | None = None

    def fits(self, free_bytes: float) -> bool:
        """A model that is built has its weights, and a state with a copy of them and their momentum."""
        lora = self.run.model.lora
        frozen = 0 if lora is None else BASE_BYTES[lora.base] * sum(frozen_counts(build_skeleton(self.run)).values())
        trained = sum(state.weights.nbytes for state in self.states) * (2 + outer_step.num_buffers(self.run))
        return frozen + trained <= MEMORY_SHARE * free_bytes

    def outcomes(
        self, exam: Exam, take: Callable[[CausalModel], Outcome], *, free_bytes: float, between: Callable[[], None]
    ) -> tuple[Outcome | None, Outcome]:
        """Of the original, if this machine can build it, and of the trained model. Raises SwarmError."""
        if self.fits(free_bytes):
            try:
                held, is_original = self._build((0, self.run.fragments))
                before = take(held.model) if is_original else None
                load_states(held, self.states)
                return before, take(held.model)
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
        return self._losses_by_fragment(exam, between)

    def _build(self, part: tuple[int, int]) -> tuple[HeldModel, bool]:
        """The fragments at the start of the run, and whether they have its real initial weights."""
        held = build_held_model(self.run, part=part, weights_from=self.base, device=self.device, cache=self.cache)
        is_original = self.run.model.lora is not None or all(matches_start(self.run, held).values())
        held.states.clear()
        torch.nn.Module.to(held.model, self.device).train(False)
        return held, is_original

    @torch.no_grad()
    def _losses_by_fragment(self, exam: Exam, between: Callable[[], None]) -> tuple[Outcome | None, Outcome]:
        rows = exam.loss_rows

        def forward(held: HeldModel, index: int, values: torch.Tensor) -> torch.Tensor:
            between()
            row = rows[index]
            inputs = attention_inputs(row.segments, dtype=activation_dtype(held.model), device=self.device)
            targets = targets_of(row.tokens.to(self.device), row.segments) if held.stage.is_last else None
            return held.stage.forward(values.to(self.device), targets=targets, **inputs).cpu()

        after = [row.tokens for row in rows]
        before: list[torch.Tensor] | None = after
        for state in self.states:
            held, is_original = self._build((state.fragment, state.fragment + 1))
            through = partial(forward, held)
            before = [*map(through, range(len(rows)), before)] if before and is_original else None
            load_states(held, [state])
            after = [*map(through, range(len(rows)), after)]
            del held, through
        original = None if before is None else Outcome(exam=exam.digest, losses=[*map(float, before)])
        return original, Outcome(exam=exam.digest, losses=[*map(float, after)])
