"""Computes forward and backward of microbatches on this peer's stage, on one thread. gradients.py counts the gradients.

graph_store.py keeps a microbatch between the two passes.

If memory runs out, fewer sequences are computed at once from then on (oom_splitter.py). In this case only the inputs
are kept. Each part is computed forward once more in its backward, so that only one part's graph exists at a time. The
gradients are the same. Graphs of recomputed blocks (model/recompute.py) are small, so those of all parts are kept while
they fit.

If the loss has a reference model, each stage also computes its blocks with the adapters off. These hidden states travel
forward as further sequences after the microbatch's own, and have no gradient.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch.func import functional_call

from swarm.data.base.batch import Batch
from swarm.errors import BadMessage, PeerRefused
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.autocast import hidden_dtype
from swarm.model.compute.compact_rows import as_tree
from swarm.model.compute.loss_scale import MixedPrecision
from swarm.model.compute.segment_attention import Segments, attention_inputs, targets_of
from swarm.model.fragments import FragmentSpec
from swarm.model.objectives.training_loss import (
    CROSS_ENTROPY,
    Predictions,
    TrainingLoss,
    as_reference,
    prepare_for_loss,
    row_shares,
)
from swarm.model.stage import Stage
from swarm.model.support.balancing import with_balancing
from swarm.pipeline.gradients import MicrobatchGradients
from swarm.pipeline.graph_store import GraphStore
from swarm.pipeline.graphs import BackwardResult, MicrobatchGraph, RandomState, all_finite
from swarm.pipeline.oom_splitter import OomSplitter, sequence_slices


class StageCompute:
    """The stage can be replaced by another one that shares their common fragments. A peer may also hold fragments that
    its stage does not have, before or after it serves them."""

    def __init__(
        self,
        stage: Stage,
        fragments: dict[int, FragmentSpec],
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        oom_splitter: OomSplitter | None = None,
        autocast: bool = False,
        keeps_parts: bool = False,
        training_loss: TrainingLoss = CROSS_ENTROPY,
        uses_trees: bool = False,
    ) -> None:
        """`fragments`: all that this peer holds, by index; `parameters`: their working weights, by name in the whole
        model. Both may change between two calls. `autocast`: compute in 16 bits. `keeps_parts`: there is room for the
        graphs of all parts of a microbatch. Microbatches that do not train always get the cross-entropy.
        `uses_trees`: skip padding and repeated prefixes in training (model/compute/compact_rows.py)."""
        self._uses_trees = uses_trees and has_chunked_loss(stage.model)
        self.training_loss = training_loss
        prepare_for_loss(stage.model, training_loss)
        self._keeps_parts = keeps_parts
        self.fragments = fragments
        self.graphs = GraphStore(stage, parameters)
        self.gradients = MicrobatchGradients(fragments)
        """Gradients of the microbatches that are computed here"""
        self.device, self._dtype = next(iter(parameters.values())).device, hidden_dtype(stage.model)
        self.oom_splitter = oom_splitter or OomSplitter()
        self._precision = MixedPrecision(self.device, autocast, self.oom_splitter.warn)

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
        graph = self._graph(start, end, inputs, None, segments, tokens=tokens, trains=keep, ids=ids)
        inputs = graph.inputs

        def compute(at_once: int) -> torch.Tensor:
            graph.parts, parts = [], sequence_slices(len(inputs), at_once)
            graph.random_state = RandomState(inputs)
            if keep and (len(parts) == 1 or self._keeps_parts):
                with self._giving_up_parts(graph, len(parts)):
                    graph.parts = [self._learn(graph, span) for span in parts]
                    return torch.cat([outputs.detach() for _, outputs in graph.parts]).to(torch.float32)
            outputs = (self._run(graph, span, graph.inputs[span], learns=keep, grad=False) for span in parts)
            return torch.cat([part.to(torch.float32) for part in outputs])

        def compute_reference(at_once: int) -> torch.Tensor:
            return torch.cat([self._reference(graph, span).float() for span in sequence_slices(len(inputs), at_once)])

        reference = None if graph.reference_inputs is None else self.oom_splitter.run(len(inputs), compute_reference)
        result = self._precision.run(lambda: self.oom_splitter.run(len(inputs), compute), lambda out: all_finite([out]))
        if keep:
            self.graphs.add(key, graph)
        return result if reference is None else torch.cat([result, reference])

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
        tokens = tokens or ids.numel()
        graph = self._graph(
            start, end, inputs, targets_of(ids, segments), segments, tokens=tokens, trains=keep, ids=ids
        )
        if keep:
            result = self._back(key, graph, None)
            return result.loss, torch.cat(result.input_gradients) if start else None

        def compute(at_once: int) -> float:
            total = 0.0
            for span in sequence_slices(len(inputs), at_once):
                loss = self._run(graph, span, graph.inputs[span], learns=False, grad=False)
                total += float(loss) * graph.share(span)
            return total

        return self.oom_splitter.run(len(inputs), compute), None

    def logits(
        self, inputs: torch.Tensor, *, start: int, end: int, positions: int, segments: Segments | None = None
    ) -> torch.Tensor:
        """The last stage's logits [sequences, positions, vocabulary] of the last `positions` of each sequence, in fp32
        on the CPU. Nothing is kept."""
        graph = self._graph(start, end, inputs, None, segments, tokens=0, trains=False)

        def compute(at_once: int) -> torch.Tensor:
            parts = sequence_slices(len(inputs), at_once)
            outputs = (self._run(graph, span, graph.inputs[span], learns=False, grad=False) for span in parts)
            return torch.cat([part[:, -positions:].to("cpu", torch.float32) for part in outputs])

        return self.oom_splitter.run(len(inputs), compute)

    def backward(self, key: Hashable, gradient: torch.Tensor) -> torch.Tensor | None:
        """The gradient of the inputs [sequences, length, hidden], fp32 on the stage's device; None at fragment 0.
        `gradient`: of the outputs of `forward`. The gradients of the weights wait for a verdict."""
        graph = self.graphs[key]
        self.graphs.discard(key)
        if graph.is_evicted:
            graph.fragments = self._served(min(graph.fragments), max(graph.fragments) + 1)
            self.graphs.make_room(graph.batch.numel(), self.gradients)
            graph.inputs = graph.inputs.to(self.device)
            graph.weights = self.graphs.current_weights()
        result = self._back(key, graph, gradient)
        return None if graph.begins else torch.cat(result.input_gradients)

    def forget(self, key: Hashable) -> None:
        """Discard the state of a microbatch that other peers have completed, or whose origin is gone."""
        self.gradients.forget(key)
        self.graphs.discard(key)

    # -- a stage that changes ---------------------------------------------------------------------------------------

    def before_write(self, fragment: int | None = None) -> None:
        """To be called before the working weights of a fragment, or of all, are changed."""
        indices = self.fragments if fragment is None else self.fragments.keys() & {fragment}
        self.graphs.before_write({tensor.name for index in indices for tensor in self.fragments[index].tensors})

    def replace_stage(self, stage: Stage) -> None:
        """Use another stage from now on. Graphs in flight keep the one that they were built on, and their gradients
        count."""
        prepare_for_loss(stage.model, self.training_loss)
        self.graphs.replace_stage(stage)

    # -- how it is done ---------------------------------------------------------------------------------------------

    def _graph(
        self,
        start: int,
        end: int,
        inputs: torch.Tensor,
        targets: torch.Tensor | None,
        segments: Segments | None,
        *,
        tokens: int,
        trains: bool,
        ids: torch.Tensor | None = None,
    ) -> MicrobatchGraph:
        """Raises PeerRefused if the stage has changed since the microbatch arrived, and BadMessage for one that
        does not suit the loss."""
        fragments = self._served(start, end)
        loss, inputs, reference = self.training_loss if trains else CROSS_ENTROPY, self._to_device(inputs), None
        if loss.has_reference:
            inputs, reference = inputs.chunk(2) if start else (inputs, inputs)
        if ids is None or not (trains and self._uses_trees):
            ids = torch.empty(inputs.shape[:2], device="meta")
        batch = Batch(ids, tuple(map(tuple, segments or ())) or None)
        if not loss.accepts(batch):
            raise BadMessage("the microbatch does not match the run's objective")
        targets = None if targets is None else targets.to(self.device)
        if trains:
            self.graphs.make_room(batch.numel(), self.gradients)
        weights = self.graphs.current_weights()
        return MicrobatchGraph(fragments, inputs, reference, targets, batch, loss, weights, tokens)

    def _served(self, start: int, end: int) -> dict[int, FragmentSpec]:
        fragments = {index: self.fragments[index] for index in range(start, end) if index in self.fragments}
        blocks = [fragment.blocks for fragment in fragments.values()]
        if len(blocks) < end - start or blocks[0][0] < self.stage.start or blocks[-1][1] > self.stage.end:
            raise PeerRefused(f"fragments {start}:{end} are no longer served here")
        return fragments

    def _back(self, key: Hashable, graph: MicrobatchGraph, gradient: torch.Tensor | None) -> BackwardResult:
        """The backward of a microbatch, whose gradients then wait under `key`. `gradient`: of the outputs; None: the
        outputs are the loss."""
        if gradient is not None:
            gradient = gradient.to(self.device)

        def compute(at_once: int) -> BackwardResult:
            spans = sequence_slices(len(graph.inputs), at_once)
            if graph.parts and len(graph.parts[0][0]) == at_once and graph.scale == self._precision.scale:
                with self._giving_up_parts(graph, len(spans)):
                    return through(spans)
            graph.parts = []
            with graph.random_state.restored() if graph.random_state else nullcontext():
                return through(spans)

        def through(spans: list[slice]) -> BackwardResult:
            result = BackwardResult()
            try:
                for span in spans:
                    inputs, outputs = graph.parts.pop(0) if graph.parts else self._learn(graph, span)
                    if gradient is None:
                        self._backpropagate(graph, inputs, outputs, torch.tensor(graph.share(span), device=self.device))
                        result.loss += float(outputs.detach()) * graph.share(span)
                    else:
                        self._backpropagate(graph, inputs, outputs, gradient[span])
                    if inputs.grad is not None:
                        result.input_gradients.append(inputs.grad.to(torch.float32))
            finally:  # other microbatches use the same leaves
                result.gradients = graph.take_gradients()
            self._precision.unscale(result.tensors())
            return result

        result = self._precision.run(
            lambda: self.oom_splitter.run(len(graph.inputs), compute), BackwardResult.is_finite
        )
        self.gradients.add_pending(key, result.gradients, tokens=graph.tokens, targets=graph.count())
        return result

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

    def _learn(self, graph: MicrobatchGraph, span: slice) -> tuple[torch.Tensor, torch.Tensor]:
        """(inputs, outputs with their autograd graph) of these sequences."""
        inputs, graph.scale = _leaf(graph.inputs[span], graph), self._precision.scale
        return inputs, with_balancing(
            graph.weights.stage.model,
            lambda: self._run(graph, span, inputs, learns=True),
            lambda: graph.scale * row_shares(graph.loss, graph.batch.slice_rows(span), graph.count()),
        )

    def _backpropagate(
        self, graph: MicrobatchGraph, inputs: torch.Tensor, outputs: torch.Tensor, gradient: torch.Tensor
    ) -> None:
        """Add to the `grad` of the leaves, so that the parts of a microbatch need only one copy of the gradients."""
        weights = [graph.weights.leaves[tensor.name] for spec in graph.fragments.values() for tensor in spec.tensors]
        if self._precision.is_scaled:
            gradient = gradient * self._precision.scale
        leaves = weights if graph.begins else [inputs, *weights]
        torch.autograd.backward(outputs, gradient.to(outputs.dtype), inputs=leaves)

    def _run(
        self, graph: MicrobatchGraph, span: slice, inputs: torch.Tensor, *, learns: bool, grad: bool = True
    ) -> torch.Tensor:
        """The stage's outputs for these sequences of a microbatch; where there are targets, their mean loss. Without
        `learns` there is no dropout."""
        stage = graph.weights.stage
        with torch.set_grad_enabled(grad), _dropout(stage, learns), self._precision.autocast():
            if graph.targets is None:
                return self._call_stage(graph, span, inputs)
            if not graph.count(span):
                return self._call_stage(graph, span, inputs).sum() * 0.0
            targets = graph.targets[span]
            return graph.loss(
                Predictions(
                    cross_entropy=lambda: self._call_stage(graph, span, inputs, targets=targets),
                    log_probs=lambda: self._call_stage(graph, span, inputs, targets=targets, per_target=True),
                    reference_log_probs=lambda: self._reference(graph, span, targets=targets, per_target=True),
                ),
                graph.batch.slice_rows(span),
            )

    def _reference(self, graph: MicrobatchGraph, span: slice, **options: Any) -> torch.Tensor:
        assert graph.reference_inputs is not None
        with as_reference(graph.weights.stage), self._precision.autocast():
            return self._call_stage(graph, span, graph.reference_inputs[span], **options)

    def _call_stage(self, graph: MicrobatchGraph, span: slice, inputs: torch.Tensor, **options: Any) -> torch.Tensor:
        """`Stage.forward` with the weights of this graph."""
        held, segments = list(graph.fragments.values()), graph.batch.segments
        options |= {"start": held[0].blocks[0], "end": held[-1].blocks[1]}
        if segments is not None:
            options |= attention_inputs(segments[span], dtype=self._dtype, device=self.device)
        leaves = {f"model.{name}": leaf for name, leaf in graph.weights.leaves.items()}
        model, ids = graph.weights.stage.model, graph.batch.tokens[span]
        with as_tree(model, ids, segments[span]) if segments and not ids.is_meta else nullcontext():
            outputs: torch.Tensor = functional_call(graph.weights.stage, leaves, (inputs,), options)
        return outputs

    def _to_device(self, values: torch.Tensor) -> torch.Tensor:
        """The values on the stage's device; hidden states also in the type of its weights."""
        return values.to(self.device, self._dtype if values.is_floating_point() else values.dtype)


def _leaf(values: torch.Tensor, graph: MicrobatchGraph) -> torch.Tensor:
    """The inputs as a leaf of the graph, so that autograd returns their gradient. Token ids have none."""
    return values if graph.begins else values.detach().requires_grad_()


@contextmanager
def _dropout(stage: torch.nn.Module, wanted: bool) -> Iterator[None]:
    """Disable dropout unless it is `wanted`."""
    switch_off = stage.training and not wanted
    if switch_off:
        stage.train(False)
    try:
        yield
    finally:
        if switch_off:
            stage.train(True)
