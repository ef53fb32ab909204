"""Compares the passes of one row through a model in 16 bits with the same passes in fp32, span by span."""

import math
from collections.abc import Callable, Sequence
from functools import partial

import torch

from swarm.data.base.batch import Batch
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.compute.comparison import MATRIX_SLACK, relative_error
from swarm.model.compute.fp32_parts import Parts, use_fp32_parts
from swarm.model.stage import Stage
from swarm.pipeline.probes.sampled_passes import Outcome, SampledPasses
from swarm.pipeline.span import SpanCompute
from swarm.train.checks.precision_verdict import Difference

SMALLEST_LOSS = 1.0
"""The error of a smaller loss is relative to this"""


class SpanComparison:
    """Leaves the weights and their gradients unchanged, but not the model's `fp32_parts`.

    `compute` has the planned precision. `inputs` are the row's tokens or hidden states at the first span. Use the stage
    in eval mode, since dropout would differ between the passes."""

    def __init__(
        self, stage: Stage, spans: Sequence[range], compute: SpanCompute, inputs: torch.Tensor, row: Batch
    ) -> None:
        self._stage = stage
        self._passes = SampledPasses(stage, spans, row)
        self._compute = compute
        self._inputs = inputs
        use_fp32_parts(stage.model, {})
        self._exact = self._passes.through_all(SpanCompute(compute.device), inputs)

    def is_finite_in_fp32(self) -> bool:
        return all(outcome.is_finite() for outcome in self._exact)

    def overall(self, parts: Parts) -> Difference:
        """The largest differences in any span, if each receives the results of its neighbors as in training."""
        return self._compare(parts, partial(self._passes.through_all, self._compute, self._inputs), self._exact)

    def in_float16(self, parts: Parts) -> Difference:
        """Compare as `overall` does, with hidden states in fp32 and products in float16. Infinite if these overflow at
        every scale."""
        compute = SpanCompute(self._compute.device)
        compute.precision.use_float16()
        difference = self._compare(parts, partial(self._passes.through_all, compute, self._inputs), self._exact)
        return difference if compute.precision.is_enabled else Difference(gradient=math.inf)

    def alone(self, number: int, parts: Parts) -> Difference:
        """The difference that one span causes, if it receives exact inputs and gradients."""
        exact = self._exact[number]
        passes = partial(self._passes.both_passes, self._compute, number, exact.inputs, exact.output_gradient)
        return self._compare(parts, lambda: [passes()], [exact])

    def _compare(self, parts: Parts, passes: Callable[[], list[Outcome]], exact: list[Outcome]) -> Difference:
        use_fp32_parts(self._stage.model, parts)
        try:
            outcomes = passes()
        except RuntimeError as error:  # some families mix types in 16 bits, and some kernels exist only in fp32
            if is_out_of_memory(error):
                raise
            return Difference(gradient=math.inf)
        differences = [_difference(*pair) for pair in zip(outcomes, exact, strict=True)]
        return Difference(loss=differences[-1].loss, gradient=max(one.gradient for one in differences))


def _difference(found: Outcome, exact: Outcome) -> Difference:
    """Single matrices count as in `mismatch`."""
    if not found.is_finite():
        return Difference(gradient=math.inf)
    pairs = found.paired_with(exact)
    errors = [relative_error(*zip(*pairs, strict=True))] if pairs else [0.0]
    errors += [relative_error([one], [reference]) / MATRIX_SLACK for one, reference in pairs if reference.any()]
    if found.input_gradient is not None and exact.input_gradient is not None:
        errors.append(relative_error([found.input_gradient.float()], [exact.input_gradient]))
    return Difference(loss=abs(found.loss - exact.loss) / max(exact.loss, SMALLEST_LOSS), gradient=max(errors))
