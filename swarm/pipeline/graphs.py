"""What a stage keeps of a microbatch between its forward and its backward pass (compute.py)."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

import torch

from swarm.data.base.batch import Batch
from swarm.model.fragments import FragmentSpec
from swarm.model.stage import Stage
from swarm.pipeline.oom_splitter import sequence_slices
from swarm.pipeline.span import Microbatch, Span, SpanGraph


@dataclass(eq=False)
class GraphWeights:
    """A stage and its weights as graphs use them. The leaves share memory with the working weights until `before_write`
    moves these."""

    stage: Stage
    leaves: dict[str, torch.Tensor]
    """The weights, by name in the whole model"""


class RandomState:
    """The state of the random number generators before a forward pass, with which dropout draws its masks again."""

    def __init__(self, device: torch.device) -> None:
        self._device_type = device.type
        self._module = torch.get_device_module(self._device_type)
        self._cpu_state = torch.get_rng_state()
        # The helpers of torch.utils.checkpoint select the device with a context manager, which torch.mps lacks.
        devices = [] if device.type == "cpu" else [device]
        self._device_states = {device: self._module.get_rng_state(device) for device in devices}

    @contextmanager
    def restored(self) -> Iterator[None]:
        with torch.random.fork_rng(list(self._device_states), device_type=self._device_type):
            torch.set_rng_state(self._cpu_state)
            for device, state in self._device_states.items():
                self._module.set_rng_state(state, device)
            yield


@dataclass
class MicrobatchGraph:
    """A microbatch between its forward and its backward."""

    fragments: dict[int, FragmentSpec]
    """The fragments that are computed, in their order"""
    microbatch: Microbatch
    weights: GraphWeights
    tokens: int
    has_loss: bool = False
    parts: list[SpanGraph] = field(default_factory=list)
    """The graphs of the parts. There are none if the backward pass computes them again"""
    random_state: RandomState | None = None
    layer_random_states: dict[tuple[int, int], RandomState] = field(default_factory=dict)
    """These states replace `random_state` if the layers are offloaded"""
    is_evicted: bool = False

    @property
    def batch(self) -> Batch:
        return self.microbatch.batch

    @property
    def rows(self) -> int:
        return len(self.batch)

    def span(self) -> Span:
        specs = list(self.fragments.values())
        weights = {tensor.name: self.weights.leaves[tensor.name] for spec in specs for tensor in spec.tensors}
        return Span(self.weights.stage, range(specs[0].blocks[0], specs[-1].blocks[1]), weights, self.has_loss)

    def split(self, at_once: int) -> list[Microbatch]:
        return [self.microbatch.slice_rows(rows) for rows in sequence_slices(self.rows, at_once)]

    def has_parts_of(self, rows: int, loss_scale: float) -> bool:
        """The scale matters because the balancing loss of a part contains it."""
        return bool(self.parts) and len(self.parts[0].inputs) == rows and self.parts[0].loss_scale == loss_scale

    def evict(self) -> None:
        """Keep only the inputs, in main memory."""
        self.is_evicted = True
        self.microbatch = replace(self.microbatch, inputs=self.microbatch.inputs.cpu(), reference_inputs=None)
        self.parts = []
        self.weights = GraphWeights(self.weights.stage, {})

    def take_gradients(self) -> dict[int, dict[str, torch.Tensor]]:
        """Remove the gradients from the weights, and return them by fragment and name."""
        gradients: dict[int, dict[str, torch.Tensor]] = {index: {} for index in self.fragments}
        for index, fragment in self.fragments.items():
            for tensor in fragment.tensors:
                leaf = self.weights.leaves[tensor.name]
                if leaf.grad is not None:
                    gradients[index][tensor.name] = leaf.grad
                    leaf.grad = None
        return gradients


@dataclass
class BackwardResult:
    """The result of a backward, or of the parts of it that are done."""

    loss: float = 0.0
    input_gradients: list[torch.Tensor] = field(default_factory=list, repr=False)
    """The gradients of the inputs, one tensor for each part"""
    gradients: dict[int, dict[str, torch.Tensor]] = field(default_factory=dict, repr=False)

    def input_gradient(self) -> torch.Tensor | None:
        return torch.cat(self.input_gradients).to(torch.float32) if self.input_gradients else None

    def weight_gradients(self) -> list[torch.Tensor]:
        return [one for own in self.gradients.values() for one in own.values()]

    def is_finite(self) -> bool:
        return all_finite([*self.input_gradients, *self.weight_gradients()])


def all_finite(tensors: list[torch.Tensor]) -> bool:
    return bool(torch.nn.utils.get_total_norm(tensors).isfinite())
