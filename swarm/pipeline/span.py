"""The forward and backward pass of one microbatch through a span of consecutive layers.

All training goes through these passes. A model that fits its device is a single span, a larger one is a sequence of
spans (train/step/), and a pipeline stage is a span whose neighbors are on other peers (compute.py).
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.func import functional_call

from swarm.data.base.batch import Batch
from swarm.host import operations
from swarm.host.hardware.device import copies_async, is_out_of_memory
from swarm.host.hardware.memory import LARGE_TABLE_VALUES
from swarm.model.compute import compiled, cuda_graphs
from swarm.model.compute.compact_rows import as_trees
from swarm.model.compute.compile_trials import CompileTrials
from swarm.model.compute.cpu_attention import slice_compiled_attention
from swarm.model.compute.loss_scale import MixedPrecision, unscale
from swarm.model.compute.packed_mask import has_dense_mask
from swarm.model.compute.segment_attention import are_causal, attention_inputs, targets_of
from swarm.model.objectives.training_loss import (
    CrossEntropyLoss,
    Predictions,
    TrainingLoss,
    as_reference,
    predictions_of,
    row_shares,
)
from swarm.model.recompute import make_blocks_compilable
from swarm.model.replayed_pass import ReplayedPass, can_replay
from swarm.model.stage import Stage
from swarm.model.support.balancing import with_balancing
from swarm.pipeline.oom_splitter import OomSplitter


@dataclass(frozen=True, eq=False)
class Span:
    """Consecutive layers of a stage, which are computed together."""

    stage: Stage
    layers: range
    weights: Mapping[str, torch.Tensor]
    """The tensors that receive the gradients, by the names of the parameters that they stand for"""
    has_loss: bool
    """Whether the output is the loss, instead of hidden states or logits"""
    is_whole_model: bool = False
    """Whether the span is the whole model and `weights` are its own parameters"""

    @property
    def learns(self) -> bool:
        return any(weight.requires_grad for weight in self.weights.values())

    def zero_grad(self) -> None:
        for weight in self.weights.values():
            weight.grad = None


@dataclass(frozen=True, eq=False)
class Microbatch:
    """Rows at the entrance of a span."""

    batch: Batch
    loss: TrainingLoss
    inputs: torch.Tensor
    """The token ids before the first layer, and hidden states after it"""
    reference_inputs: torch.Tensor | None = None
    """The inputs of the reference model, if the loss has one"""
    uses_trees: bool = False
    """Whether padding and repeated prefixes are skipped (model/compute/compact_rows.py)"""
    trains: bool = True
    """Whether dropout is on"""

    @property
    def count(self) -> int:
        """The number of terms in its mean loss."""
        return self.loss.count(self.batch)

    def slice_rows(self, rows: slice) -> Microbatch:
        reference = None if self.reference_inputs is None else self.reference_inputs[rows]
        return replace(self, batch=self.batch.slice_rows(rows), inputs=self.inputs[rows], reference_inputs=reference)


@dataclass(frozen=True, eq=False)
class SpanGraph:
    """A forward pass that awaits its backward pass. A replayed one has included it, so its outputs need no gradient."""

    inputs: torch.Tensor
    outputs: torch.Tensor
    loss_scale: float
    is_compiled: bool


class SpanCompute:
    """Computes passes. A peer has one, so all its passes share a loss scale, a memory limit and the compiled code.

    Args:
        device: The device that computes.
        dtype: The type of the hidden states.
        autocast: Whether the passes use mixed precision.
        oom_splitter: Limits the rows of a microbatch, and lowers that limit when memory runs out.
        trials: The trials that decide what is compiled. Without them, nothing is.
    """

    def __init__(
        self,
        device: torch.device,
        dtype: torch.dtype = torch.float32,
        *,
        autocast: bool = False,
        oom_splitter: OomSplitter | None = None,
        trials: CompileTrials | None = None,
    ) -> None:
        self.device = device
        self.dtype = dtype
        self.oom_splitter = oom_splitter or OomSplitter()
        self.precision = MixedPrecision(device, autocast, self.oom_splitter.warn)
        self.trials = trials or CompileTrials(device)
        self._replayed_pass = ReplayedPass(self.trials.graphs, self.precision.autocast)

    def retrying[T](self, attempt: Callable[[int], T], is_finite: Callable[[T], bool], *, rows: int, tokens: int) -> T:
        """Run some passes, and repeat them if memory runs out, float16 overflows or a fast path fails.

        Args:
            attempt: Runs the passes. Its argument is the most rows that it may compute at once.
            is_finite: Tells whether the gradients of an attempt were finite.
            rows: The size of the largest microbatch.
            tokens: The tokens that an attempt trains.

        Returns:
            The result of the last attempt.

        Raises:
            torch.OutOfMemoryError: Not even one row fits into the device's memory.
        """

        def with_fallback(at_once: int) -> T:
            with self.trials.timing(tokens=tokens) as kinds:
                while True:
                    try:
                        return attempt(at_once)
                    except Exception as error:
                        can_split = at_once > 1 and is_out_of_memory(error)
                        if self.trials.is_replaying:
                            self.trials.stop_replaying(error)
                        elif any(map(self.trials.is_compiled, kinds)) and not can_split:
                            self.trials.give_up(error)
                        else:
                            raise

        return self.precision.run(lambda: self.oom_splitter.run(rows, with_fallback), is_finite)

    def forward(self, span: Span, microbatch: Microbatch, *, total_count: int, loss_scale: float) -> SpanGraph:
        """Compute the forward pass of a microbatch through a span.

        Args:
            span: The layers.
            microbatch: The rows at their entrance.
            total_count: The number of terms in the mean loss of the whole step. A loss is weighted by the
                microbatch's share of them.
            loss_scale: The factor by which the backward pass multiplies the gradient.

        Returns:
            The outputs with their graph, which `backward` takes.
        """
        kind = _kind_of(span, microbatch.batch, self.device)
        is_replayable = self._can_replay(span, microbatch)
        with self.trials.running(kind, can_replay=is_replayable) if span.learns else nullcontext():
            return self._forward(span, microbatch, total_count, loss_scale)

    def backward(self, graph: SpanGraph, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Compute a backward pass, and add to the gradients of the span's weights. Only these keep the loss scale.

        Args:
            graph: The result of `forward`.
            gradient: The gradient of the outputs, or None if they are a loss.

        Returns:
            The gradient of the inputs, or None if they are token ids.
        """
        if not graph.outputs.requires_grad:
            return None
        if gradient is None:
            gradient = torch.ones_like(graph.outputs)
        if graph.loss_scale != 1:
            gradient = gradient * graph.loss_scale
        with compiled.enabled(graph.is_compiled):  # a block is recomputed in the way that it was computed
            torch.autograd.backward(graph.outputs, gradient.to(graph.outputs))
        unscale([graph.inputs.grad], graph.loss_scale)
        return graph.inputs.grad

    @torch.no_grad()
    def outputs(self, span: Span, microbatch: Microbatch) -> torch.Tensor:
        """Compute a forward pass without a graph."""
        return self._run(span, microbatch, self.on_device(microbatch.inputs))

    def reference_outputs(self, span: Span, microbatch: Microbatch, **options: Any) -> torch.Tensor:
        """Compute a forward pass with the adapters off."""
        assert microbatch.reference_inputs is not None
        with as_reference(span.stage), self.precision.autocast():
            return self._call_stage(span, microbatch, self.on_device(microbatch.reference_inputs), **options)

    def on_device(self, values: torch.Tensor) -> torch.Tensor:
        dtype = self.dtype if values.is_floating_point() else values.dtype
        return values.to(self.device, dtype, non_blocking=copies_async(self.device))

    def try_compiling(self, span: Span, microbatch: Microbatch) -> None:
        """Run the trial for this kind of microbatch if it is due. That discards the gradients of the span."""

        def gradients() -> Iterator[torch.Tensor]:
            if self.device.type == "cpu":
                slice_compiled_attention()
            try:
                graph = self._forward(span, microbatch, microbatch.count, self.precision.scale)
                self.backward(graph, None if span.has_loss else _trial_gradient(graph.outputs, microbatch.batch))
                yield from (weight.grad for weight in span.weights.values() if weight.grad is not None)
            finally:
                span.zero_grad()

        if self.trials.is_open and span.learns and microbatch.count:
            kind = _kind_of(span, microbatch.batch, self.device)
            self.trials.try_if_due(kind, gradients, can_replay=self._can_replay(span, microbatch))

    def _can_replay(self, span: Span, microbatch: Microbatch) -> bool:
        return (
            self.trials.may_replay
            and span.is_whole_model
            and isinstance(microbatch.loss, CrossEntropyLoss)
            and self.precision.is_enabled
            and not self.precision.is_scaled
            and can_replay(span.stage.model, microbatch.batch)
        )

    def _forward(self, span: Span, microbatch: Microbatch, total_count: int, loss_scale: float) -> SpanGraph:
        if compiled.is_enabled():
            make_blocks_compilable(span.stage.model)
        if cuda_graphs.is_enabled():
            operations.advance()
            loss = self._replayed_pass(span.stage.model, list(span.weights.values()), microbatch.batch, total_count)
            return SpanGraph(microbatch.inputs, loss, loss_scale, compiled.is_enabled())
        self.trials.graphs.make_room()
        inputs = microbatch.inputs if span.is_whole_model else self.on_device(microbatch.inputs)
        inputs = inputs.detach().requires_grad_(inputs.is_floating_point())
        outputs = with_balancing(
            span.stage.model,
            lambda: self._run(span, microbatch, inputs),
            lambda: loss_scale * row_shares(microbatch.loss, microbatch.batch, total_count),
        )
        if span.has_loss:
            outputs = outputs * (microbatch.count / max(1, total_count))
        return SpanGraph(inputs, outputs, loss_scale, compiled.is_enabled())

    def _run(self, span: Span, microbatch: Microbatch, inputs: torch.Tensor) -> torch.Tensor:
        operations.advance()
        with _dropout(span.stage, microbatch.trains), self.precision.autocast():
            if not span.has_loss:
                return self._call_stage(span, microbatch, inputs)
            if not microbatch.count:
                return self._call_stage(span, microbatch, inputs).sum() * 0.0
            return microbatch.loss(self._predictions(span, microbatch, inputs), microbatch.batch)

    def _predictions(self, span: Span, microbatch: Microbatch, inputs: torch.Tensor) -> Predictions:
        batch = microbatch.batch
        if span.is_whole_model:  # no other span needs its hidden states as full rows
            return predictions_of(span.stage.model, batch)
        targets = self.on_device(targets_of(batch.tokens, batch.segments))
        return Predictions(
            cross_entropy=lambda: self._call_stage(span, microbatch, inputs, targets=targets),
            log_probs=lambda: self._call_stage(span, microbatch, inputs, targets=targets, per_target=True),
            reference_log_probs=lambda: self.reference_outputs(span, microbatch, targets=targets, per_target=True),
        )

    def _call_stage(self, span: Span, microbatch: Microbatch, inputs: torch.Tensor, **options: Any) -> torch.Tensor:
        batch = microbatch.batch
        options |= {"start": span.layers.start, "end": span.layers.stop}
        weights = {f"model.{name}": weight for name, weight in span.weights.items()}
        tree_segments = batch.segments if microbatch.uses_trees else None
        with as_trees(span.stage.model, batch.tokens, tree_segments, self.device, self.dtype) as has_trees:
            if not has_trees:
                options |= attention_inputs(batch.segments, dtype=self.dtype, device=self.device)
            outputs: torch.Tensor = functional_call(span.stage, weights, (inputs,), options)
        return outputs


def sum_gradients_in_fp32(weights: Mapping[str, torch.Tensor]) -> None:
    """Let bfloat16 weights have fp32 gradients. Call it before several passes, since a sum in bfloat16 would lose its
    small terms."""
    for weight in weights.values():
        if weight.dtype == torch.bfloat16:
            weight.grad_dtype = torch.float32


def add_to_large_gradients_in_place(weights: Mapping[str, torch.Tensor]) -> None:
    """Allocate the fp32 gradients of large tables in advance. Call it after `sum_gradients_in_fp32`. A GPU then adds
    each pass's gradient of a large table to the sum without converting it first, which would take 2.5 GB for a
    vocabulary of 250,000 tokens at a width of 2,560."""
    for weight in weights.values():
        if weight.dtype == torch.bfloat16 and weight.requires_grad and weight.numel() > LARGE_TABLE_VALUES:
            weight.grad_dtype = None
            weight.grad = torch.zeros_like(weight, dtype=torch.float32)


def _kind_of(span: Span, batch: Batch, device: torch.device) -> str:
    rows, length = batch.tokens.shape
    packing = ""
    if batch.segments is not None and not are_causal(batch.segments):
        packing = "masked " if has_dense_mask(batch.segments, device) else "packed "
    part = "" if span.is_whole_model else " in a part of the model"
    return f"{packing}microbatches of {rows} x {length} tokens{part}"


def _trial_gradient(outputs: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Draw noise at the positions that predict a target. Trees do not compute some of the others."""
    targets = targets_of(torch.zeros(batch.tokens.shape, dtype=torch.long), batch.segments)
    predicts = (targets == 0).roll(-1, dims=1).to(outputs.device)
    return torch.randn_like(outputs) * predicts[..., None] / outputs.numel()


@contextmanager
def _dropout(stage: torch.nn.Module, is_wanted: bool) -> Iterator[None]:
    if is_wanted or not stage.training:
        yield
        return
    stage.train(False)
    try:
        yield
    finally:
        stage.train(True)
