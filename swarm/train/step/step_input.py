"""Rows on their way through the spans of a training step."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace

import torch

from swarm.pipeline.graphs import RandomState
from swarm.pipeline.oom_splitter import sequence_slices
from swarm.pipeline.span import Microbatch, Span, SpanCompute


@dataclass(eq=False)
class StepInput:
    """One microbatch of a step, with what is needed to repeat its passes."""

    microbatch: Microbatch
    """The rows as they enter the first span. Only their reference inputs advance, with each `pass_through`"""
    gradient: torch.Tensor | None = None
    """The gradient of the summed loss at the exit of the last span, if the next stage has sent it"""
    random_states: dict[tuple[int, int], RandomState] = field(default_factory=dict)
    """The random state at the first pass through each span, by its first layer and the microbatch's first row"""
    first_row: int = 0

    def split(self, at_once: int) -> list[StepInput]:
        """Divide the rows into microbatches of up to `at_once` rows, which share `random_states`."""
        parts = []
        for rows in sequence_slices(len(self.microbatch.batch), at_once):
            gradient = None if self.gradient is None else self.gradient[rows]
            microbatch = self.microbatch.slice_rows(rows)
            parts.append(StepInput(microbatch, gradient, self.random_states, rows.start))
        return parts

    def with_inputs(self, inputs: torch.Tensor) -> Microbatch:
        return replace(self.microbatch, inputs=inputs)

    def weighted_gradient(self, total_count: int) -> torch.Tensor | None:
        """Scale `gradient` for a mean loss over `total_count` terms."""
        return None if self.gradient is None else self.gradient / max(1, total_count)

    def pass_through(self, span: Span, inputs: torch.Tensor, compute: SpanCompute) -> torch.Tensor:
        """Compute the outputs of a span, without keeping a graph."""
        if self.microbatch.reference_inputs is not None:
            reference = compute.reference_outputs(span, self.microbatch)
            self.microbatch = replace(self.microbatch, reference_inputs=reference)
        with self.same_dropout(span, compute.device):
            return compute.outputs(span, self.with_inputs(inputs))

    def same_dropout(self, span: Span, device: torch.device) -> AbstractContextManager[None]:
        """Make a repeated pass through the span draw the random numbers of the first one, within the block."""
        key = span.layers.start, self.first_row
        if key in self.random_states:
            return self.random_states[key].restored()
        self.random_states[key] = RandomState(device)
        return nullcontext()
