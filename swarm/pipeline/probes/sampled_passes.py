"""Passes one row through a stage span by span, and keeps only samples of the weights' gradients.

The precision check and the probes of the codec compare such samples. A span is one layer, or all of them if the model
cannot be cut. Only one span at a time needs its weights on the device, and only one matrix has a gradient, so this
works in every memory mode. The weights and their own gradients stay as they are.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from swarm.data.base.batch import Batch
from swarm.host import operations
from swarm.model.base.tables import compact_weights
from swarm.model.compute import split_bf16
from swarm.model.fragments import block_of_each
from swarm.model.objectives.training_loss import CROSS_ENTROPY
from swarm.model.stage import Stage
from swarm.pipeline.span import Microbatch, Span, SpanCompute

SAMPLED_VALUES = 2**14
"""The number of values that are sampled from the gradient of each matrix"""


@dataclass(frozen=True)
class Outcome:
    """The results of both passes through one span."""

    inputs: torch.Tensor
    output_gradient: torch.Tensor | None
    loss: float
    """0 except in the last span of the model"""
    input_gradient: torch.Tensor | None
    samples: dict[str, torch.Tensor]

    def is_finite(self) -> bool:
        gradients = [one for one in (self.input_gradient, *self.samples.values()) if one is not None]
        return math.isfinite(self.loss) and all(bool(one.isfinite().all()) for one in gradients)

    def paired_with(self, exact: Outcome) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Pair each sample with the exact one. An expert that gets no token has no gradient."""
        return [(self.samples.get(name, torch.zeros_like(one)), one) for name, one in exact.samples.items()]


def squares(found: Sequence[Outcome], exact: Sequence[Outcome]) -> tuple[float, float]:
    """The squared error and the squared norm of the exact gradient, of all matrices together."""
    pairs = [pair for one, other in zip(found, exact, strict=True) for pair in one.paired_with(other)]
    error = sum(float(torch.dist(*pair)) ** 2 for pair in pairs)
    return error, sum(float(expected.norm()) ** 2 for _, expected in pairs)


class SampledPasses:
    """Computes passes whose gradients are sampled for a comparison. Use the stage in eval mode, since dropout would
    differ between the passes that are compared."""

    def __init__(self, stage: Stage, spans: Sequence[range], row: Batch) -> None:
        self._stage = stage
        self._spans = spans
        self._row = row
        self._layer_of = block_of_each(stage.model)

    def outputs(self, compute: SpanCompute, inputs: torch.Tensor, *, skips_last: bool = False) -> list[torch.Tensor]:
        """Return `inputs`, which are the row's tokens or hidden states, and the outputs of each span."""
        values = [inputs]
        for number in range(len(self._spans) - skips_last):
            with self._span(compute, number) as span:
                values.append(compute.outputs(span, Microbatch(self._row, CROSS_ENTROPY, values[-1])))
        return values

    def through_all(
        self, compute: SpanCompute, inputs: torch.Tensor, gradient: torch.Tensor | None = None
    ) -> list[Outcome]:
        """Compute both passes through all spans, and repeat them if float16 overflows. `gradient` is that of the last
        outputs."""

        def attempt() -> list[Outcome]:
            values = self.outputs(compute, inputs, skips_last=True)
            outcomes: list[Outcome] = []
            for number in reversed(range(len(self._spans))):
                received = outcomes[-1].input_gradient if outcomes else gradient
                outcomes.append(self.both_passes(compute, number, values[number], received))
            return outcomes[::-1]

        return compute.precision.run(attempt, lambda found: all(one.is_finite() for one in found))

    def both_passes(
        self, compute: SpanCompute, number: int, inputs: torch.Tensor, gradient: torch.Tensor | None
    ) -> Outcome:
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
        return Outcome(inputs, gradient, loss, input_gradient, samples)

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
