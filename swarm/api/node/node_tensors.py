"""The `SharedTensors` of a node's first rank, which pass each change on to the other ranks."""

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from swarm.api.loop.frozen_sample import FrozenSample
from swarm.api.loop.model_parts import is_sharded, reshard, tensor_of
from swarm.api.loop.shared_tensors import SharedTensors, is_variance
from swarm.api.loop.weight_copies import WeightCopies
from swarm.api.node.ranks import Ranks
from swarm.api.node.shards import Shards

GATHER_SHARE = 0.01
"""The share of its time that a sharded node spends on bringing the first rank's copy up to date between two rounds"""


class NodeTensors(SharedTensors):
    """With DDP, the first rank has the whole model, so rounds read and write its tensors as those of a single GPU."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, shards: Shards, ranks: Ranks) -> None:
        self._shards = shards
        self._ranks = ranks
        super().__init__(model, optimizer, ranks=ranks.count)

    def _together[T](self, method: Callable[..., T], names: Sequence[str], *tensors: Any) -> T | None:
        """Call this method of `Shards` on all ranks. If they no longer listen, the first rank leaves without them."""
        if not (names and self._ranks.are_listening):
            return None
        self._ranks.send(method.__name__, names)
        with self._ranks.communicating():
            return method(names, *tensors)

    def _tell(self, *order: Any) -> None:
        if self._ranks.are_listening:
            self._ranks.send(*order)

    def write_model(self) -> None:
        super().write_model()
        self.equalize()

    def equalize(self) -> None:
        """Give the other ranks the tensors that the first rank has whole."""
        reshard(self.model)
        tensors = {name: tensor_of(self.model, name) for name in self.names}
        sources = {name: one for name, one in tensors.items() if not is_sharded(one)}
        self._together(self._shards.broadcast, list(sources), sources)

    def write_round(self, copies: WeightCopies, *, clears_state: bool) -> None:
        self._tell("before_round")
        super().write_round(copies, clears_state=clears_state)
        self._tell("after_round", clears_state)

    def write_unshared(self, values: Mapping[str, torch.Tensor]) -> None:
        sources = self._by_own_names(values)
        self._together(self._shards.broadcast, list(sources), sources)

    def are_finite(self) -> bool:
        verdict = self._together(self._shards.check, self.names)
        return super().are_finite() if verdict is None else verdict

    def _by_own_names(self, values: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Replace the run's names of frozen parameters with the model's."""
        reshard(self.model)
        own_names = {one: name for name, one in self.model.named_parameters()}
        return {own_names[self.unshared[name]]: value for name, value in values.items()}


class ShardedTensors(NodeTensors):
    """With FSDP2, each shared tensor has a mirror in the first rank's main memory, and rounds use only these.

    A round reads them at any time, without waiting for the ranks. Gathering them after each step would be too slow, so
    steps count for the run only once they have been gathered."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, shards: Shards, ranks: Ranks) -> None:
        self._gather_s = math.inf
        """The shortest one, since a gather also waits for the kernels of the step before it"""
        self._read_at = -math.inf
        self._unshared_copies: dict[str, torch.Tensor] = {}
        super().__init__(model, optimizer, shards, ranks)
        self.read_model()

    def _create_mirrors(self, tensors: Mapping[str, torch.Tensor], buffers: Collection[str]) -> dict[str, nn.Parameter]:
        return {name: nn.Parameter(_in_main_memory(one), requires_grad=False) for name, one in tensors.items()}

    def is_read_due(self) -> bool:
        return GATHER_SHARE * (time.monotonic() - self._read_at) >= self._gather_s

    def read_model(self) -> bool:
        if not self._ranks.are_listening:
            return False
        began = time.monotonic()
        self._together(self._shards.gather, self.names, self._mirrors)
        for name in filter(is_variance, self.names):
            self._mirrors[name].sqrt_()
        self._read_at = time.monotonic()
        self._gather_s = min(self._gather_s, self._read_at - began)
        return True

    def write_model(self) -> None:
        self._together(self._shards.broadcast, self.names, self._model_values())

    def sample_unshared(self) -> FrozenSample:
        sharded = {name: one for name, one in self.unshared.items() if is_sharded(one)}
        samples = self._together(self._shards.sample, list(self._by_own_names(sharded))) or {}
        return FrozenSample(self.unshared | dict(zip(sharded, samples.values(), strict=True)))

    def read_unshared(self, names: Collection[str]) -> dict[str, torch.Tensor]:
        """After the ranks have stopped listening, these are the values of the last call."""
        if self._ranks.are_listening:
            copies = {name: _in_main_memory(self.unshared[name]) for name in names}
            targets = self._by_own_names(copies)
            self._together(self._shards.gather, list(targets), targets)
            self._unshared_copies = copies
        return self._unshared_copies


def _in_main_memory(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
