"""Computes the microbatches that reach a stage whose layers are offloaded.

Such a stage has no memory for the gradients of all its weights. Its backward pass therefore computes only the gradient
of the inputs, which the previous stage waits for. It keeps the inputs and the gradient of the outputs in main memory,
and runs the training step on them once enough microbatches are confirmed. That doubles its arithmetic, which costs
little where the line limits a pipeline.
"""

from collections.abc import Hashable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace

import torch

from swarm.model.stage import Stage
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.graphs import BackwardResult, MicrobatchGraph
from swarm.pipeline.span import Microbatch
from swarm.train.step.step_input import StepInput
from swarm.train.step.training_step import TrainingStep


@dataclass
class DeferredStep:
    """Confirmed microbatches that have passed the same fragments."""

    stage: Stage
    indices: list[int]
    inputs: list[StepInput]
    tokens: int

    def has_room_for(self, other: DeferredStep, max_tokens: int) -> bool:
        return self.indices == other.indices and self.tokens + other.tokens <= max_tokens


class OffloadedStage(StageCompute):
    """Answers microbatches at once, and defers the gradients of the weights until `take_steps`.

    Args:
        step: The training step that offloads the stage's layers.
        uses_trees: Whether the passes skip padding and repeated prefixes.
    """

    def __init__(self, step: TrainingStep, *, uses_trees: bool = False) -> None:
        super().__init__(
            step.stage,
            step.fragments.specs,
            step.parameters,
            spans=step.compute,
            training_loss=step.loss,
            uses_trees=uses_trees,
        )
        self.step = step
        self._confirmed: list[DeferredStep] = []

    @property
    def confirmed_tokens(self) -> int:
        return sum(one.tokens for one in self._confirmed)

    def take_steps(self, max_tokens: int) -> list[DeferredStep]:
        """Remove the confirmed microbatches, and group them into steps of up to `max_tokens`."""
        steps: list[DeferredStep] = []
        for one in sorted(self._confirmed, key=lambda one: one.indices):
            if steps and steps[-1].has_room_for(one, max_tokens):
                steps[-1].inputs += one.inputs
                steps[-1].tokens += one.tokens
            elif self.fragments.keys() >= set(one.indices):  # the peer may have moved while a verdict took long
                steps.append(one)
        self._confirmed = []
        return steps

    def _keep(self, key: Hashable, graph: MicrobatchGraph) -> None:
        graph.evict()
        super()._keep(key, graph)

    def _outputs(self, graph: MicrobatchGraph, at_once: int) -> Iterator[tuple[Microbatch, torch.Tensor]]:
        parts = StepInput(graph.microbatch, random_states=graph.layer_random_states).split(at_once)
        inputs = [part.microbatch.inputs for part in parts]
        spans = self.step.spans(self.stage, list(graph.fragments), has_loss=graph.has_loss, will_step=False)
        with closing(spans):
            for span in spans.all_but_last():
                inputs = [part.pass_through(span, one, self.spans) for part, one in zip(parts, inputs, strict=True)]
            last, _ = next(spans.in_reverse())
            for part, values in zip(parts, inputs, strict=True):
                outputs = part.pass_through(last, values, self.spans)
                yield part.microbatch, outputs

    def _forward(self, graph: MicrobatchGraph, at_once: int) -> torch.Tensor:
        found = list(self._outputs(graph, at_once))
        outputs = [values for _, values in found]
        references = [part.reference_inputs for part, _ in found if part.reference_inputs is not None]
        return torch.cat(outputs + references).to(torch.float32)

    def _backward(self, key: Hashable, graph: MicrobatchGraph, gradient: torch.Tensor | None) -> BackwardResult:
        microbatch = replace(graph.microbatch, inputs=graph.microbatch.inputs.cpu())
        if gradient is not None:
            gradient = (gradient * microbatch.count).to("cpu", self.spans.dtype)
        kept = StepInput(microbatch, gradient, graph.layer_random_states)
        deferred = DeferredStep(self.stage, list(graph.fragments), [kept], graph.tokens)
        result = BackwardResult()
        if graph.has_loss or 0 not in graph.fragments:  # a first stage owes nobody an answer
            found = self.step.run_part(self.stage, deferred.indices, [kept], None)
            input_gradients = [one for one in found.input_gradients if one is not None]
            result = BackwardResult(found.loss, input_gradients)
        self.gradients.defer(key, lambda: self._confirmed.append(deferred))
        return result
