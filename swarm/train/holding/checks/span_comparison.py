"""Compares the passes of one row through a model in 16 bits with the same passes in fp32, span by span.

A span is one layer, or all of them if the model cannot be cut. Only one span at a time has its weights on the device in
fp32, and only samples of the gradients are kept, so this fits into any memory plan that trains the model.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from swarm.data.base.batch import Batch
from swarm.host import operations
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.base.tables import compact_weights
from swarm.model.compute import split_bf16
from swarm.model.compute.comparison import MATRIX_SLACK, relative_error
from swarm.model.compute.fp32_parts import Parts, use_fp32_parts
from swarm.model.fragments import block_of_each
from swarm.model.objectives.training_loss import CROSS_ENTROPY
from swarm.model.stage import Stage
from swarm.pipeline.span import Microbatch, Span, SpanCompute
from swarm.train.holding.checks.precision_verdict import Difference

SAMPLED_VALUES = 2**14
"""Of the gradient of each matrix"""
SMALLEST_LOSS = 1.0
"""The error of a smaller loss is relative to this"""


@dataclass(frozen=True)
class _Outcome:
    """Of both passes through one span."""

    inputs: torch.Tensor
    output_gradient: torch.Tensor | None
    loss: float
    """0 except in the last span of the model"""
    input_gradient: torch.Tensor | None
    samples: dict[str, torch.Tensor]

    def is_finite(self) -> bool:
        gradients = [one for one in (self.input_gradient, *self.samples.values()) if one is not None]
        return math.isfinite(self.loss) and all(bool(one.isfinite().all()) for one in gradients)


class SpanComparison:
    """Leaves the weights and their gradients unchanged, but not the model's `fp32_parts`."""

    def __init__(
        self, stage: Stage, spans: Sequence[range], compute: SpanCompute, inputs: torch.Tensor, row: Batch
    ) -> None:
        """`compute` has the planned precision. `inputs` are the row's tokens or hidden states at the first span. Use
        the stage in eval mode, since dropout would differ between the passes."""
        self._stage = stage
        self._spans = spans
        self._compute = compute
        self._inputs = inputs
        self._row = row
        self._layer_of = block_of_each(stage.model)
        use_fp32_parts(stage.model, {})
        self._exact = self._through_all(SpanCompute(compute.device))

    def is_finite_in_fp32(self) -> bool:
        return all(outcome.is_finite() for outcome in self._exact)

    def overall(self, parts: Parts) -> Difference:
        """The largest differences in any span, if each receives the results of its neighbors as in training."""

        def passes() -> list[_Outcome]:
            through_all = partial(self._through_all, self._compute)
            return self._compute.precision.run(through_all, lambda found: all(one.is_finite() for one in found))

        return self._compare(parts, passes, self._exact)

    def alone(self, number: int, parts: Parts) -> Difference:
        """The difference that one span causes, if it receives exact inputs and gradients."""
        exact = self._exact[number]
        passes = partial(self._both_passes, self._compute, number, exact.inputs, exact.output_gradient)
        return self._compare(parts, lambda: [passes()], [exact])

    def _compare(self, parts: Parts, passes: Callable[[], list[_Outcome]], exact: list[_Outcome]) -> Difference:
        use_fp32_parts(self._stage.model, parts)
        try:
            outcomes = passes()
        except RuntimeError as error:  # some families mix types in 16 bits, and some kernels exist only in fp32
            if is_out_of_memory(error):
                raise
            return Difference(gradient=math.inf)
        differences = [_difference(*pair) for pair in zip(outcomes, exact, strict=True)]
        return Difference(loss=differences[-1].loss, gradient=max(one.gradient for one in differences))

    def _through_all(self, compute: SpanCompute) -> list[_Outcome]:
        inputs = [self._inputs]
        for number in range(len(self._spans) - 1):
            with self._span(compute, number) as span:
                inputs.append(compute.outputs(span, Microbatch(self._row, CROSS_ENTROPY, inputs[-1])))
        outcomes: list[_Outcome] = []
        for number in reversed(range(len(self._spans))):
            gradient = outcomes[-1].input_gradient if outcomes else None
            outcomes.append(self._both_passes(compute, number, inputs[number], gradient))
        return outcomes[::-1]

    def _both_passes(
        self, compute: SpanCompute, number: int, inputs: torch.Tensor, gradient: torch.Tensor | None
    ) -> _Outcome:
        operations.advance(1, "passes")
        scale = compute.precision.scale
        samples: dict[str, torch.Tensor] = {}

        def sample(name: str, weight: torch.Tensor) -> None:
            assert weight.grad is not None
            stride = weight.numel() // SAMPLED_VALUES | 1  # odd, so that it meets all columns
            samples[name] = weight.grad.flatten()[::stride].float().cpu() * (math.sqrt(stride) / scale)
            weight.grad = None

        with self._span(compute, number) as span, torch.enable_grad():
            for name, weight in span.weights.items():
                if weight.requires_grad:
                    weight.register_post_accumulate_grad_hook(partial(sample, name))  # type: ignore[no-untyped-call]
            microbatch = Microbatch(self._row, CROSS_ENTROPY, inputs)
            graph = compute.forward(span, microbatch, total_count=microbatch.count, loss_scale=scale)
            if gradient is None and not span.has_loss:  # later stages have not computed this row
                noise = torch.randn(graph.outputs.shape, generator=torch.Generator().manual_seed(0))
                gradient = (noise / noise.numel()).to(compute.device)
            input_gradient = compute.backward(graph, gradient)
        loss = float(graph.outputs.detach()) if span.has_loss else 0.0
        return _Outcome(inputs, gradient, loss, input_gradient, samples)

    @contextmanager
    def _span(self, compute: SpanCompute, number: int) -> Iterator[Span]:
        """With weights of its own. Tables of tokens are large, so they get no gradient, and frozen ones are not
        converted if their module can do without."""
        model: Any = self._stage.model
        layers = self._spans[number]
        embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding)]
        unconverted = compact_weights(model) | {one.weight for one in embeddings if not one.weight.requires_grad}
        tables = {getattr(one, "weight", None) for one in (*embeddings, model.get_output_embeddings())}
        weights = {}
        for name, parameter in model.named_parameters():
            if self._layer_of[name] in layers:
                is_converted = compute.dtype == torch.float32 and parameter not in unconverted
                if parameter.requires_grad or is_converted:
                    weight = _alias_or_copy(parameter, compute.device, in_fp32=is_converted)
                    is_compared = parameter.requires_grad and parameter.ndim >= 2 and parameter not in tables
                    weights[name] = weight.requires_grad_(is_compared)
        with ExitStack() as hooks:
            for module in embeddings:
                hooks.enter_context(module.register_forward_hook(lambda _, __, rows: rows.to(compute.dtype)))
            yield Span(self._stage, layers, weights, has_loss=layers.stop == self._stage.num_blocks)
        weights.clear()


def _alias_or_copy(parameter: torch.Tensor, device: torch.device, *, in_fp32: bool) -> torch.Tensor:
    weight = parameter.detach().to(device)
    if not in_fp32 or not weight.is_floating_point():
        return weight
    if (low_bits := split_bf16.low_bits_of(parameter)) is None:
        return weight.float()
    weight.rest = low_bits.to(device)  # type: ignore[attr-defined]
    return split_bf16.read_all_fp32(weight)


def _difference(found: _Outcome, exact: _Outcome) -> Difference:
    """Single matrices count as in `mismatch`. An expert that gets no token has no gradient."""
    if not found.is_finite():
        return Difference(gradient=math.inf)
    expected = list(exact.samples.values())
    samples = [found.samples.get(name, torch.zeros_like(one)) for name, one in exact.samples.items()]
    errors = [relative_error(samples, expected)] if samples else [0.0]
    for one, reference in zip(samples, expected, strict=True):
        if reference.any():
            errors.append(relative_error([one], [reference]) / MATRIX_SLACK)
    if found.input_gradient is not None and exact.input_gradient is not None:
        errors.append(relative_error([found.input_gradient.float()], [exact.input_gradient]))
    return Difference(loss=abs(found.loss - exact.loss) / max(exact.loss, SMALLEST_LOSS), gradient=max(errors))
