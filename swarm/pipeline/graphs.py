"""What a stage keeps of a microbatch between its forward and its backward pass (compute.py)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch

from swarm.data.base.batch import Batch
from swarm.model.fragments import FragmentSpec
from swarm.model.objectives.training_loss import TrainingLoss
from swarm.model.stage import Stage


@dataclass(eq=False)
class GraphWeights:
    """A stage and its weights as graphs use them. The leaves share memory with the working weights until `before_write`
    moves these."""

    stage: Stage
    leaves: dict[str, torch.Tensor]
    """by name in the whole model"""


class RandomState:
    """The state of the random number generators before a forward pass, with which dropout draws its masks again."""

    def __init__(self, inputs: torch.Tensor) -> None:
        self._device_type = inputs.device.type
        self._module = torch.get_device_module(self._device_type)
        self._cpu_state = torch.get_rng_state()
        # The helpers of torch.utils.checkpoint select the device with a context manager, which torch.mps lacks.
        devices = [] if inputs.is_cpu else [inputs.device]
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
    """the fragments that are computed, in their order"""
    inputs: torch.Tensor
    """token ids at fragment 0, else hidden states, on the stage's device"""
    reference_inputs: torch.Tensor | None
    """the same for the reference model, if the loss has one"""
    targets: torch.Tensor | None
    """token ids (or IGNORED), where the loss is computed here"""
    batch: Batch
    """Its tokens are on the meta device, unless rows are computed as trees"""
    loss: TrainingLoss
    weights: GraphWeights
    tokens: int
    parts: list[tuple[torch.Tensor, torch.Tensor]] = field(default_factory=list)
    """(inputs, outputs with their autograd graph) of each part; empty: they are computed again"""
    scale: float = 1.0
    """the loss scale when the parts were computed, which their balancing loss contains"""
    random_state: RandomState | None = None
    is_evicted: bool = False

    def evict(self) -> None:
        """Keep only the inputs, in main memory."""
        self.is_evicted = True
        self.inputs = self.inputs.cpu()
        self.reference_inputs = None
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

    @property
    def begins(self) -> bool:
        """Whether the inputs are token ids, which have no gradient."""
        return 0 in self.fragments

    def count(self, span: slice = slice(None)) -> int:
        """The number of terms in the mean loss of these sequences."""
        return self.loss.count(self.batch.slice_rows(span))

    def share(self, span: slice) -> float:
        """The weight of these sequences in the microbatch's mean loss."""
        return self.count(span) / max(1, self.count())


@dataclass
class BackwardResult:
    """The result of a backward, or of the parts of it that are done."""

    loss: float = 0.0
    input_gradients: list[torch.Tensor] = field(default_factory=list, repr=False)
    """gradients of the inputs, fp32, one tensor for each part"""
    gradients: dict[int, dict[str, torch.Tensor]] = field(default_factory=dict, repr=False)

    def tensors(self) -> list[torch.Tensor]:
        return [*self.input_gradients, *(one for own in self.gradients.values() for one in own.values())]

    def is_finite(self) -> bool:
        return all_finite(self.tensors())


def all_finite(tensors: list[torch.Tensor]) -> bool:
    return bool(torch.nn.utils.get_total_norm(tensors).isfinite())
