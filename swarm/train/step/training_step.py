"""The training step. `TrainingStep._attempt` is the whole algorithm.

A step visits spans of layers. All microbatches pass one span before the next, and each fragment is updated as soon as
its gradient is complete. That is exact, because each fragment is clipped by its own norm. A model that fits the device
is a single span, which makes this the usual step with gradient accumulation. In a larger model each layer is a span
(spans.py), so only one fragment has a gradient, and the weights cross to the device twice per step however many
microbatches it has. The order is that of GreedySnake (https://arxiv.org/abs/2512.17570).

A gradient that is not finite ends the step, although the fragments of later spans may already have been updated. If
memory runs out or float16 overflows, the step is repeated for the remaining ones.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import torch

from swarm.codec.transfer import Copier
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.host import operations
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.autocast import hidden_dtype
from swarm.model.compute.compile_trials import CompileTrials
from swarm.model.compute.loss_scale import unscale
from swarm.model.fragments import FragmentSpec
from swarm.model.objectives.training_loss import loss_of, prepare_for_loss
from swarm.model.stage import Stage
from swarm.pipeline.graphs import all_finite
from swarm.pipeline.oom_splitter import OomSplitter
from swarm.pipeline.span import Microbatch, Span, SpanCompute, add_to_large_gradients_in_place, sum_gradients_in_fp32
from swarm.train.step.fragment_set import FragmentSet
from swarm.train.step.spans import LayerInputs, OffloadedLayers, OneSpan, Spans
from swarm.train.step.step_input import StepInput

PASSES = "passes"

Update = Callable[[Collection[int]], object]
"""A function that gets the indices of fragments with complete and finite gradients. It usually updates them"""


@dataclass(frozen=True)
class OffloadSettings:
    """How a step computes when the weights are in main memory."""

    device: torch.device
    """The device to which each fragment is copied for its passes"""
    dtype: torch.dtype = torch.float32
    """The type of the hidden states"""
    offloads_inputs: bool = False
    """Whether the inputs of the layers wait in main memory for the backward pass"""


@dataclass(frozen=True)
class StepResult:
    loss: float
    """The mean loss before the update"""
    is_finite: bool = True
    """False if the step ended at a gradient that is not finite"""
    input_gradients: Sequence[torch.Tensor | None] = ()
    """The gradient of each microbatch's inputs. Only a step without an update returns them"""


class TrainingStep:
    """Computes the gradient of a step, and updates the weights with it.

    Args:
        stage: The layers that the peer holds.
        fragments: The fragments of those layers. Each one gets an optimizer.
        run: The run, which determines the loss and the optimizer.
        offloading: How to compute with weights that are in main memory. With None, they must be on the device.
        optimizer_bits: The bits of the optimizer's moments, as in `FragmentOptimizer`.
        at_once: The most rows in a microbatch. With 0, that is the run's batch size.
        autocast: Whether the passes use mixed precision.
        trials: The trials that decide what is compiled.
        between: Is called before each microbatch, unless layers are offloaded. It may change the weights.
        warn: Receives messages for the user.
    """

    def __init__(
        self,
        stage: Stage,
        fragments: Sequence[FragmentSpec],
        run: RunConfig,
        *,
        offloading: OffloadSettings | None = None,
        optimizer_bits: int = 32,
        at_once: int = 0,
        autocast: bool = False,
        trials: CompileTrials | None = None,
        between: Callable[[], None] = lambda: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.stage = stage
        self.loss = loss_of(run)
        self.offloading = offloading
        self.between = between
        prepare_for_loss(stage.model, self.loss)
        parameters = dict(stage.model.named_parameters())
        if offloading is None:
            first_tensor = fragments[0].tensors[0]
            device = parameters[first_tensor.name].device
            dtype = hidden_dtype(stage.model)
        else:
            device = offloading.device
            dtype = offloading.dtype
        splitter = OomSplitter(max_sequences=at_once or run.train.batch_sequences, warn=warn)
        self.compute = SpanCompute(device, dtype, autocast=autocast, oom_splitter=splitter, trials=trials)
        self.fragments = FragmentSet(run.train, device, bits=optimizer_bits, trials=trials, warn=warn)
        for fragment in fragments:
            self.fragments.add(fragment, parameters)
        self.parameters = self.fragments.parameters
        self.fragments.offloads_inputs = offloading is not None and offloading.offloads_inputs
        self._input_copier = Copier(device)

    def run(self, batch: Batch, update: Update) -> StepResult:
        """Train the whole model on a batch. A batch that exceeds the memory is split into smaller microbatches.

        Args:
            batch: The rows of the step.
            update: Is called with the fragments whose gradients are complete, at most once for each fragment.

        Returns:
            The loss, and whether all gradients were finite.

        Raises:
            torch.OutOfMemoryError: Not even one row fits into the device's memory.
        """
        reference = batch.tokens if self.loss.has_reference else None
        microbatch = Microbatch(batch, self.loss, batch.tokens, reference, has_chunked_loss(self.stage.model))
        return self.run_part(self.stage, sorted(self.fragments), [StepInput(microbatch)], update)

    def run_part(
        self, stage: Stage, indices: Sequence[int], inputs: Sequence[StepInput], update: Update | None
    ) -> StepResult:
        """Train consecutive fragments, which may be only a part of the model.

        Args:
            stage: The layers of those fragments.
            indices: The fragments, in the order of their layers.
            inputs: The microbatches at the first layer. Unless the last layer computes the loss, each one also has the
                gradient of its outputs.
            update: Is called as in `run`. With None, the weights get no gradients, and only those of the inputs are
                computed.

        Returns:
            The loss, whether all gradients were finite, and without `update` the gradients of the inputs.

        Raises:
            torch.OutOfMemoryError: Not even one row fits into the device's memory.
        """
        will_step = update is not None
        has_loss = inputs[0].gradient is None
        updated: set[int] = set()

        def update_once(complete: Collection[int]) -> None:
            """A repeated attempt must not update the fragments that the first one has reached."""
            if update is not None and updated.isdisjoint(complete):
                updated.update(complete)
                update(complete)

        def attempt(at_once: int) -> StepResult:
            parts = [part for one in inputs for part in one.split(at_once)]
            if will_step:
                parts = [part for part in parts if part.microbatch.count]
            spans = self.spans(stage, indices, has_loss=has_loss, will_step=will_step)
            num_passes = (2 * len(spans) - 1) * len(parts)
            with closing(spans), operations.track("taking a step", num_passes, PASSES):
                return self._attempt(spans, parts, update_once)

        batches = [one.microbatch.batch for one in inputs]
        tokens = sum(batch.numel() for batch in batches)
        most_rows = max(len(batch) for batch in batches)
        result = self.compute.retrying(attempt, lambda one: one.is_finite, rows=most_rows, tokens=tokens)
        self.fragments.report(result.is_finite)
        return result

    def _attempt(self, spans: Spans, parts: list[StepInput], update: Update) -> StepResult:
        """Run the forward and backward passes once. They are repeated if memory runs out or float16 overflows."""
        compute = self.compute
        total_count = sum(part.microbatch.count for part in parts)
        loss_scale = compute.precision.scale
        self.fragments.zero_grad()

        # Forward: keep only the inputs of each span.
        copier = self._input_copier if self.fragments.offloads_inputs else None
        kept = LayerInputs(copier)
        inputs = [part.microbatch.inputs for part in parts]
        for span in spans.all_but_last():
            kept.push(inputs)
            inputs = [part.pass_through(span, values, compute) for part, values in zip(parts, inputs, strict=True)]
            operations.advance(len(parts), PASSES)

        # Backward: compute each span with a graph, and update each fragment whose gradient is complete.
        loss = torch.zeros((), device=compute.device)
        loss_value = None
        gradients = [part.weighted_gradient(total_count) for part in parts]
        for (span, complete), span_inputs in zip(spans.in_reverse(), kept.in_reverse(inputs), strict=True):
            self._prepare_span(span, parts, span_inputs)
            for number, part in enumerate(parts):
                if span.is_whole_model:  # with several spans, the weights must stay those of the forward pass
                    self.between()
                with part.same_dropout(span, compute.device):
                    microbatch = part.with_inputs(span_inputs[number])
                    graph = compute.forward(span, microbatch, total_count=total_count, loss_scale=loss_scale)
                gradients[number] = compute.backward(graph, gradients[number])
                if span.has_loss:
                    loss += graph.outputs.detach()
                del graph  # it refers to the span's weights
                operations.advance(1, PASSES)
            if complete:
                self._unscale_gradients(complete, loss_scale)
                [loss_value] = self.fragments.read_norms(complete, loss)
                if not self.fragments.are_finite(complete):
                    return StepResult(loss_value, is_finite=False)
                update(complete)
        if loss_value is None:
            # No fragment was updated, so the result is the gradients of the inputs.
            mean_loss = float(loss)
            is_finite = all_finite([gradient for gradient in gradients if gradient is not None])
            return StepResult(mean_loss, is_finite, gradients)
        return StepResult(loss_value)

    def _unscale_gradients(self, indices: Collection[int], loss_scale: float) -> None:
        optimizers = [self.fragments[index].optimizer for index in indices]
        unscale((gradient for optimizer in optimizers for gradient in optimizer.gradients()), loss_scale)

    def _prepare_span(self, span: Span, parts: Sequence[StepInput], inputs: Sequence[torch.Tensor]) -> None:
        if len(parts) > 1:
            sum_gradients_in_fp32(span.weights)
        for part, values in zip(parts, inputs, strict=True):
            # The remainder of a step changes its size with the speed of a slow peer.
            if len(values) == len(inputs[0]):
                self.compute.try_compiling(span, part.with_inputs(values))
        if len(parts) > 1 and self.offloading is not None:
            add_to_large_gradients_in_place(span.weights)

    def spans(self, stage: Stage, indices: Sequence[int], *, has_loss: bool, will_step: bool) -> Spans:
        """Divide these fragments into the spans of one step. The caller must close the result."""
        fragments = [self.fragments[index] for index in indices]
        if self.offloading is None:
            return OneSpan(stage, fragments)
        return OffloadedLayers(stage, fragments, self.compute.dtype, has_loss=has_loss, will_step=will_step)

    def close(self) -> None:
        """Abort work that may take long. Any thread may call it."""

    # -- outside a swarm --------------------------------------------------------------------------------------------

    def train(self, batch: Batch, learning_rate: float) -> float:
        """Take a step, and return the loss before it."""
        return self.run(batch, partial(self.fragments.step, learning_rate)).loss

    def forward_backward(self, batch: Batch) -> float:
        """Do the first half of `train`, and leave the gradients in the parameters. It cannot offload layers."""
        assert self.offloading is None
        return self.run(batch, lambda complete: None).loss

    def step(self, learning_rate: float) -> bool:
        """Do the second half of `train`. Returns False, and changes nothing, if a gradient is not finite."""
        return self.fragments.step(learning_rate, self.fragments.keys())
