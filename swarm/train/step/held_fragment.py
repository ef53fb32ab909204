"""A fragment in a peer's memory. It owns the tensors that change at every step, and moves them between tiers.

    tensors            resident     offloaded
    working weights    device       main memory, and on the device while the fragment computes
    optimizer state    device       the same
    gradient           device       on the device while the fragment computes

What changes only once a round belongs to the fragment's ledger (averaging/state/), in main memory or in files.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager

import torch

from swarm.codec.transfer import Copier
from swarm.config import TrainConfig
from swarm.model.compute import split_bf16
from swarm.model.fragments import FragmentSpec
from swarm.train.optim.fragment_optimizer import FragmentOptimizer


class HeldFragment:
    """A fragment whose tensors are on the device that computes with them.

    Args:
        spec: The fragment.
        tensors: The model's tensors by name. They include at least the fragment's parameters.
        train: The settings of the optimizer.
        bits: The bits of the optimizer's moments, as in `FragmentOptimizer`.
    """

    def __init__(self, spec: FragmentSpec, tensors: Mapping[str, torch.Tensor], train: TrainConfig, bits: int) -> None:
        self.spec = spec
        self.parameters = trained_parameters(spec, tensors)
        """The working weights, which rounds read and write"""
        self.weights = self._make_weights()
        """The same weights as the passes and the optimizer use them"""
        self._train = train
        self.reset_optimizer(bits)

    def reset_optimizer(self, bits: int) -> None:
        self.optimizer = FragmentOptimizer(
            list(self.weights.values()),
            self._train,
            bits=bits,
            hidden=[tensor.is_hidden_matrix for tensor in self.spec.tensors],
            by_token=[tensor.is_by_token for tensor in self.spec.tensors],
        )

    def state(self) -> list[torch.Tensor]:
        """Return all tensors that last from one step to the next. The memory plan is the sum of their sizes."""
        return [*self.weights.values(), *self._low_bits(), *self.optimizer.state()]

    def step(self, learning_rate: float, within: AbstractContextManager[object]) -> None:
        """Take an optimizer step. `parameters` change only inside the context `within`."""
        with within:
            self.optimizer.step(learning_rate)

    def prefetch(self, *, will_step: bool, with_low_bits: bool) -> None:
        """Begin to copy the weights to the device, and with `will_step` the optimizer's state too."""

    def load_on_device(self) -> None:
        """Wait until `weights` are on the device."""

    def unload_from_device(self) -> None:
        """Free the memory that the fragment needs only while it computes."""
        self.optimizer.zero_grad()

    def finish_copies(self) -> None:
        """Wait until `parameters` have the result of the last step."""

    def _low_bits(self) -> list[torch.Tensor]:
        found = [split_bf16.low_bits_of(weight) for weight in self.weights.values()]
        return [bits for bits in found if bits is not None]

    def _make_weights(self) -> dict[str, torch.nn.Parameter]:
        return self.parameters


class OffloadedFragment(HeldFragment):
    """A fragment in main memory. While it computes, the `data` of each tensor in `state()` is a copy on the device, so
    any optimizer works on it unchanged. Rounds can read `parameters` meanwhile, since these never move."""

    def __init__(
        self, spec: FragmentSpec, tensors: Mapping[str, torch.Tensor], train: TrainConfig, bits: int, copier: Copier
    ) -> None:
        super().__init__(spec, tensors, train, bits)
        self._copier = copier
        self._moved: Sequence[torch.Tensor] = []
        self._homes: Sequence[torch.Tensor] = []
        self._fetch: Future[list[torch.Tensor]] | None = None
        self._write_back: Future[None] | None = None

    def step(self, learning_rate: float, within: AbstractContextManager[object]) -> None:
        self.optimizer.step(learning_rate)
        self._write_back = self._copier.to_host([tensor.data for tensor in self._moved], self._homes, within)

    def prefetch(self, *, will_step: bool, with_low_bits: bool) -> None:
        if will_step:
            self._moved = self.state()
        elif with_low_bits:
            self._moved = [*self.weights.values(), *self._low_bits()]
        else:
            self._moved = list(self.weights.values())
        self._homes = [tensor.data for tensor in self._moved]
        self._fetch = self._copier.to_device(self._homes)

    def load_on_device(self) -> None:
        assert self._fetch is not None
        for tensor, copy in zip(self._moved, self._fetch.result(), strict=True):
            tensor.data = copy

    def unload_from_device(self) -> None:
        super().unload_from_device()
        if self._fetch is not None:
            self._fetch.exception()  # after an error, a retry needs the memory of a copy that is still running
        for tensor, home in zip(self._moved, self._homes, strict=True):
            tensor.data = home
        self._fetch = None
        self._moved = []
        self._homes = []

    def finish_copies(self) -> None:
        if self._write_back is not None:
            self._write_back.result()

    def _make_weights(self) -> dict[str, torch.nn.Parameter]:
        return {name: split_bf16.parameter_alias(parameter) for name, parameter in self.parameters.items()}


def trained_parameters(spec: FragmentSpec, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.nn.Parameter]:
    found = {tensor.name: tensors[tensor.name] for tensor in spec.tensors}
    return {name: tensor for name, tensor in found.items() if isinstance(tensor, torch.nn.Parameter)}
