"""Keeps a stage's microbatches between their forward and backward passes, within the memory that was planned for them.

While there is room, a microbatch keeps its graph and the weights of its forward pass, and later its gradients until the
verdict. Graphs are built on aliases of the working weights. Code that changes the weights calls `before_write` first,
which gives them new memory where a graph still needs the old values.

A slow line or a long pipeline needs more microbatches in flight than that. Room is then made in two ways:

- Gradients join the next step before their verdict (gradients.py).
- The newest graph is evicted, since it is needed last. Only its inputs are kept, in main memory. Its backward pass
  repeats the forward pass with the current weights, as in SWARM (https://arxiv.org/abs/2301.11913).
"""

from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass

import torch

from swarm.model.compute.split_bf16 import parameter_alias
from swarm.model.stage import Stage
from swarm.pipeline.gradients import MicrobatchGradients
from swarm.pipeline.graphs import GraphWeights, MicrobatchGraph


@dataclass(frozen=True)
class GraphBudget:
    """What the device has memory for."""

    count: int
    """Microbatches or pieces with a graph or with gradients of their own"""
    tokens: int
    """Total size of their graphs"""
    old_values: int
    """Values in the copies of weights that graphs still need"""


class GraphStore:
    """Keeps the graphs of microbatches between their two passes. Use it on the training thread only, except that
    `budget` may be assigned at any time."""

    def __init__(self, stage: Stage, parameters: Mapping[str, torch.nn.Parameter]) -> None:
        self.stage = stage
        self.budget: GraphBudget | None = None
        """The memory for graphs, or None if the stage admits only as many microbatches as it can keep whole"""
        self._parameters = parameters
        self._weights: GraphWeights | None = None
        self._graphs: dict[Hashable, MicrobatchGraph] = {}

    def __len__(self) -> int:
        return len(self._graphs)

    def __getitem__(self, key: Hashable) -> MicrobatchGraph:
        return self._graphs[key]

    def add(self, key: Hashable, graph: MicrobatchGraph) -> None:
        self._graphs[key] = graph

    def discard(self, key: Hashable) -> None:
        self._graphs.pop(key, None)

    def replace_stage(self, stage: Stage) -> None:
        self.stage = stage
        self._weights = None

    def current_weights(self) -> GraphWeights:
        if self._weights is None:
            # not detach(): the result would share autograd's counter of writes even after it has memory of its own
            names = [name for name, _ in self.stage.held() if name in self._parameters]  # the others are not trained
            leaves: dict[str, torch.Tensor] = {name: parameter_alias(self._parameters[name]) for name in names}
            self._weights = GraphWeights(self.stage, leaves)
        return self._weights

    def make_room(self, tokens: int, gradients: MicrobatchGradients) -> None:
        """Free the memory for one more graph of this size, and for its gradients."""
        if (budget := self.budget) is None:
            return
        kept = self._kept()
        while kept and (len(kept) >= budget.count or tokens + sum(one.batch.numel() for one in kept) > budget.tokens):
            kept.pop().evict()
        gradients.limit_separate(budget.count - len(kept) - 1)

    def evict_all(self) -> None:
        """Evict the graphs that were built on the present stage."""
        for graph in self._kept():
            if graph.weights.stage is self.stage:
                graph.evict()

    def before_write(self, names: Collection[str]) -> None:
        """Give these working weights new memory if a graph uses them. The oldest graphs are evicted instead if their
        copies would exceed the budget."""
        kept = self._kept()
        budget = self.budget
        while kept and budget is not None and self._old_values(kept, names) > budget.old_values:
            kept.pop(0).evict()
        used = _sizes_by_address(kept)
        for name in names if kept else ():
            parameter = self._parameters[name]
            if parameter.data_ptr() in used:
                parameter.data = parameter.data.clone()
                self._weights = None

    def _kept(self) -> list[MicrobatchGraph]:
        """The oldest one first."""
        return [graph for graph in self._graphs.values() if not graph.is_evicted]

    def _old_values(self, graphs: list[MicrobatchGraph], written: Collection[str]) -> int:
        shared = {parameter.data_ptr() for name, parameter in self._parameters.items() if name not in written}
        return sum(size for address, size in _sizes_by_address(graphs).items() if address not in shared)


def _sizes_by_address(graphs: list[MicrobatchGraph]) -> dict[int, int]:
    versions = {graph.weights for graph in graphs}
    return {leaf.data_ptr(): leaf.numel() for weights in versions for leaf in weights.leaves.values()}
