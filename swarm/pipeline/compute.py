"""Computes the microbatches that reach a stage whose weights stay on the device. span.py has the passes themselves.

graph_store.py keeps a microbatch between its two passes, and gradients.py counts its gradients.

If memory runs out, fewer rows are computed at once from then on (oom_splitter.py). In this case only the inputs are
kept, and the backward pass repeats the forward pass of each part, so that only one graph exists at a time. Graphs of
recomputed blocks (model/recompute.py) are small, so those of all parts are kept while they fit.

If the loss has a reference model, each stage also computes its blocks with the adapters off. These hidden states travel
forward as further rows after the microbatch's own, and have no gradient.
"""

import math
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Protocol

import torch

from swarm.data.base.batch import Batch
from swarm.errors import BadMessage, PeerRefused
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.autocast import hidden_dtype
from swarm.model.compute.loss_scale import unscale
from swarm.model.compute.segment_attention import Segments
from swarm.model.fragments import FragmentSpec
from swarm.model.loss import evaluating
from swarm.model.objectives.training_loss import CROSS_ENTROPY, TrainingLoss, prepare_for_loss
from swarm.model.stage import Stage
from swarm.pipeline.gradients import MicrobatchGradients
from swarm.pipeline.graph_store import GraphStore
from swarm.pipeline.graphs import BackwardResult, MicrobatchGraph, RandomState, all_finite
from swarm.pipeline.oom_splitter import sequence_slices
from swarm.pipeline.probes.sampled_passes import SampledPasses, squares
from swarm.pipeline.span import Microbatch, Span, SpanCompute, SpanGraph, sum_gradients_in_fp32


class PassCheck(Protocol):
    def before_pass(self, stage: Stage, layers: range, microbatch: Microbatch) -> None:
        """Inspect a microbatch before it passes these layers."""


class StageCompute:
    """Computes the passes of a stage, on the training thread. The stage can be replaced by another one that shares
    their common fragments. A peer may also hold fragments that its stage does not have, before or after it serves them.

    `fragments` are all that this peer holds, and `parameters` their working weights. Both may change between two calls.
    With `keeps_parts`, there is room for the graphs of all parts of a microbatch. Microbatches that do not train always
    get the cross-entropy, and no trees."""

    def __init__(
        self,
        stage: Stage,
        fragments: Mapping[int, FragmentSpec],
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        spans: SpanCompute | None = None,
        keeps_parts: bool = False,
        training_loss: TrainingLoss = CROSS_ENTROPY,
        uses_trees: bool = False,
    ) -> None:
        self._uses_trees = uses_trees and has_chunked_loss(stage.model)
        self.training_loss = training_loss
        prepare_for_loss(stage.model, training_loss)
        self._keeps_parts = keeps_parts
        self.fragments = fragments
        self.graphs = GraphStore(stage, parameters)
        self.gradients = MicrobatchGradients(fragments)
        self.spans = spans or SpanCompute(next(iter(parameters.values())).device, hidden_dtype(stage.model))
        self.device = self.spans.device
        self.pass_check: PassCheck | None = None

    @property
    def stage(self) -> Stage:
        return self.graphs.stage

    @property
    def in_flight(self) -> int:
        """The number of microbatches whose graphs or gradients are in memory."""
        return len(self.graphs) + len(self.gradients)

    # -- microbatches -----------------------------------------------------------------------------------------------

    def forward(
        self,
        key: Hashable,
        inputs: torch.Tensor,
        *,
        start: int,
        end: int,
        tokens: int,
        keep: bool = True,
        segments: Segments | None = None,
        ids: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Hidden states [sequences, length, hidden] after fragments [start, end), fp32 on the stage's device.

        `inputs`: token ids [sequences, length] at fragment 0, else hidden states. `keep`: there will be a backward.
        `segments`: of each sequence; None: each sequence is one causal segment. `ids`: the token ids, for trees.
        """
        graph = self._graph(start, end, self._microbatch(inputs, ids, segments, trains=keep), tokens=tokens)
        outputs = self.spans.retrying(
            lambda at_once: self._forward(graph, at_once), lambda found: all_finite([found]), rows=graph.rows, tokens=0
        )
        if keep:
            self._keep(key, graph)
        return outputs

    def loss(
        self,
        key: Hashable,
        inputs: torch.Tensor,
        ids: torch.Tensor,
        *,
        start: int,
        end: int,
        keep: bool = True,
        segments: Segments | None = None,
        tokens: int = 0,
    ) -> tuple[float, torch.Tensor | None]:
        """The last stage's forward and backward at once. Returns the mean loss, and the gradient of
        the inputs in fp32 on the stage's device; None at fragment 0 and without `keep`. `ids`: the microbatch's token
        ids [sequences, length]; `segments` say which of them are targets. A loss over no target is 0. `tokens`: what
        the microbatch counts as, by default its size."""
        microbatch = self._microbatch(inputs, ids, segments, trains=keep)
        graph = self._graph(start, end, microbatch, tokens=tokens or ids.numel())
        graph.has_loss = True
        if keep:
            result = self._backward(key, graph, None)
            return result.loss, result.input_gradient()

        def mean_loss(at_once: int) -> float:
            total = sum(float(loss) * part.count for part, loss in self._outputs(graph, at_once))
            return total / max(1, microbatch.count)

        return self.spans.retrying(mean_loss, math.isfinite, rows=graph.rows, tokens=0), None

    def logits(
        self, inputs: torch.Tensor, *, start: int, end: int, positions: int, segments: Segments | None = None
    ) -> torch.Tensor:
        """The last stage's logits [sequences, positions, vocabulary] of the last `positions` of each sequence, in fp32
        on the CPU. Nothing is kept."""
        graph = self._graph(start, end, self._microbatch(inputs, None, segments, trains=False), tokens=0)

        def last_logits(at_once: int) -> torch.Tensor:
            outputs = self._outputs(graph, at_once)
            return torch.cat([logits[:, -positions:].to("cpu", torch.float32, copy=True) for _, logits in outputs])

        return self.spans.retrying(last_logits, lambda found: all_finite([found]), rows=graph.rows, tokens=0)

    def backward(self, key: Hashable, gradient: torch.Tensor) -> torch.Tensor | None:
        """The gradient of the inputs [sequences, length, hidden], fp32 on the stage's device; None at fragment 0.
        `gradient`: of the outputs of `forward`. The gradients of the weights wait for a verdict."""
        graph = self.graphs[key]
        self.graphs.discard(key)
        if graph.is_evicted:
            graph.fragments = self._served(min(graph.fragments), max(graph.fragments) + 1)
            self.graphs.make_room(graph.batch.numel(), self.gradients)
            graph.weights = self.graphs.current_weights()
        return self._backward(key, graph, gradient).input_gradient()

    def forget(self, key: Hashable) -> None:
        """Discard the state of a microbatch that other peers have completed, or whose origin is gone."""
        self.gradients.forget(key)
        self.graphs.discard(key)

    # -- probes (probes/codec_check.py) -----------------------------------------------------------------------------

    def probe_forward(self, row: Batch, inputs: torch.Tensor, *, start: int, end: int) -> torch.Tensor:
        """The fp32 outputs [2, length, hidden] for both variants of the inputs. Nothing is kept."""
        passes, compute = self._sampled_passes(row, inputs, start, end)
        with evaluating(self.stage.model):
            return torch.cat([passes.outputs(compute, one)[-1] for one in inputs.chunk(2)]).float()

    def probe_backward(
        self, row: Batch, inputs: torch.Tensor, gradients: torch.Tensor | None, *, start: int, end: int
    ) -> tuple[float, float, torch.Tensor | None]:
        """The `squares` of the weights' gradient in the second variant, and the gradients of both inputs unless
        these are token ids. `gradients` are those of the outputs, or None in the last stage."""
        passes, compute = self._sampled_passes(row, inputs, start, end)
        received = [None, None] if gradients is None else gradients.chunk(2)
        with evaluating(self.stage.model):
            exact, rounded = (
                passes.through_all(compute, *pair) for pair in zip(inputs.chunk(2), received, strict=True)
            )
        returned = [one[0].input_gradient for one in (exact, rounded) if one[0].input_gradient is not None]
        return *squares(rounded, exact), torch.cat(returned).float() if returned else None

    def _sampled_passes(
        self, row: Batch, inputs: torch.Tensor, start: int, end: int
    ) -> tuple[SampledPasses, SpanCompute]:
        """With a `SpanCompute` of their own, so that they take no part in the trials of compilation."""
        graph = self._graph(start, end, self._microbatch(inputs[:1], row.tokens, row.segments, trains=False), tokens=0)
        layers = range(graph.fragments[start].blocks[0], graph.fragments[end - 1].blocks[1])
        compute = SpanCompute(self.device, self.spans.dtype, autocast=self.spans.precision.is_enabled)
        return SampledPasses(self.stage, [range(layer, layer + 1) for layer in layers], row), compute

    # -- a stage that changes ---------------------------------------------------------------------------------------

    def before_write(self, fragment: int | None = None) -> None:
        """Prepare the graphs in flight for a change of the working weights of a fragment, or of all. Call it before
        that change."""
        indices = self.fragments if fragment is None else self.fragments.keys() & {fragment}
        self.graphs.before_write({tensor.name for index in indices for tensor in self.fragments[index].tensors})

    def replace_stage(self, stage: Stage) -> None:
        """Use another stage from now on. Graphs in flight keep the one that they were built on, and their gradients
        count."""
        prepare_for_loss(stage.model, self.training_loss)
        self.graphs.replace_stage(stage)

    # -- requests ---------------------------------------------------------------------------------------------------

    def _microbatch(
        self, inputs: torch.Tensor, ids: torch.Tensor | None, segments: Segments | None, *, trains: bool
    ) -> Microbatch:
        """Build a microbatch from what has arrived. Raises BadMessage if it does not suit the loss."""
        loss = self.training_loss if trains else CROSS_ENTROPY
        inputs = self.spans.on_device(inputs)
        reference = inputs if loss.has_reference else None
        if loss.has_reference and inputs.is_floating_point():
            inputs, reference = inputs.chunk(2)
        tokens = torch.empty(inputs.shape[:2], device="meta") if ids is None else ids
        batch = Batch(tokens, tuple(map(tuple, segments or ())) or None)
        if not loss.accepts(batch):
            raise BadMessage("the microbatch does not match the run's objective")
        uses_trees = self._uses_trees and trains and ids is not None
        return Microbatch(batch, loss, inputs, reference, uses_trees=uses_trees, trains=trains)

    def _graph(self, start: int, end: int, microbatch: Microbatch, *, tokens: int) -> MicrobatchGraph:
        fragments = self._served(start, end)
        if self.pass_check is not None:
            layers = range(fragments[start].blocks[0], fragments[end - 1].blocks[1])
            self.pass_check.before_pass(self.stage, layers, microbatch)
        if microbatch.trains:
            self.graphs.make_room(microbatch.batch.numel(), self.gradients)
        return MicrobatchGraph(fragments, microbatch, self.graphs.current_weights(), tokens)

    def _served(self, start: int, end: int) -> dict[int, FragmentSpec]:
        """Return the fragments [start, end). Raises PeerRefused if the stage has changed since the microbatch
        arrived."""
        fragments = {index: self.fragments[index] for index in range(start, end) if index in self.fragments}
        blocks = [fragment.blocks for fragment in fragments.values()]
        if len(blocks) < end - start or blocks[0][0] < self.stage.start or blocks[-1][1] > self.stage.end:
            raise PeerRefused(f"fragments {start}:{end} are no longer served here")
        return fragments

    # -- passes -----------------------------------------------------------------------------------------------------

    def _keep(self, key: Hashable, graph: MicrobatchGraph) -> None:
        self.graphs.add(key, graph)

    def _outputs(self, graph: MicrobatchGraph, at_once: int) -> Iterator[tuple[Microbatch, torch.Tensor]]:
        """Each part of the microbatch with its outputs, which have no graph."""
        span = graph.span()
        return ((part, self.spans.outputs(span, part)) for part in graph.split(at_once))

    def _forward(self, graph: MicrobatchGraph, at_once: int) -> torch.Tensor:
        span = graph.span()
        parts = graph.split(at_once)
        references = [self.spans.reference_outputs(span, part) for part in parts if part.loss.has_reference]
        graph.parts = []
        graph.random_state = RandomState(self.device)
        if graph.microbatch.trains:
            self.spans.try_compiling(span, parts[0])
            if len(parts) == 1 or self._keeps_parts:
                with self._giving_up_parts(graph, len(parts)):
                    graph.parts = [self._build_graph(graph, span, part) for part in parts]
        outputs = [part.outputs.detach() for part in graph.parts]
        outputs = outputs or [values for _, values in self._outputs(graph, at_once)]
        return torch.cat([*outputs, *references]).to(torch.float32)

    def _backward(self, key: Hashable, graph: MicrobatchGraph, gradient: torch.Tensor | None) -> BackwardResult:
        """The gradients of the weights then wait under `key`. `gradient` is None if the outputs are the loss."""

        def attempt(at_once: int) -> BackwardResult:
            slices = sequence_slices(graph.rows, at_once)
            if graph.has_parts_of(at_once, self.spans.precision.scale):
                with self._giving_up_parts(graph, len(slices)):
                    return self._backward_in_parts(graph, slices, gradient)
            graph.parts = []
            self.spans.try_compiling(graph.span(), graph.microbatch.slice_rows(slices[0]))
            with graph.random_state.restored() if graph.random_state else nullcontext():
                return self._backward_in_parts(graph, slices, gradient)

        result = self.spans.retrying(attempt, BackwardResult.is_finite, rows=graph.rows, tokens=graph.tokens)
        self.gradients.add_pending(key, result.gradients, tokens=graph.tokens, targets=graph.microbatch.count)
        return result

    def _backward_in_parts(
        self, graph: MicrobatchGraph, slices: list[slice], gradient: torch.Tensor | None
    ) -> BackwardResult:
        span = graph.span()
        result = BackwardResult()
        try:
            for rows in slices:
                if graph.parts:
                    part = graph.parts.pop(0)
                else:
                    part = self._build_graph(graph, span, graph.microbatch.slice_rows(rows))
                input_gradient = self.spans.backward(part, None if gradient is None else gradient[rows])
                if input_gradient is not None:
                    result.input_gradients.append(input_gradient)
                if span.has_loss:
                    result.loss += float(part.outputs.detach())
        finally:  # other microbatches use the same leaves
            result.gradients = graph.take_gradients()
        unscale(result.weight_gradients(), self.spans.precision.scale)
        return result

    def _build_graph(self, graph: MicrobatchGraph, span: Span, part: Microbatch) -> SpanGraph:
        if len(part.batch) < graph.rows:
            sum_gradients_in_fp32(span.weights)
        return self.spans.forward(span, part, total_count=graph.microbatch.count, loss_scale=self.spans.precision.scale)

    @contextmanager
    def _giving_up_parts(self, graph: MicrobatchGraph, num_parts: int) -> Iterator[None]:
        """If the graphs of several parts exhaust memory, continue after the block and stop keeping such graphs."""
        try:
            yield
        except RuntimeError as error:
            graph.parts = []
            if num_parts == 1 or not is_out_of_memory(error):
                raise
            self._keeps_parts = False
