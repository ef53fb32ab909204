"""Which tensors of a user's model are averaged, and how rounds reach them.

All parameters that require gradients are shared, and so are the floating-point buffers in the state dict.
"""

import hashlib
import itertools
import math
from collections.abc import Collection, Iterable, Mapping

import torch
from torch import nn

from swarm.api.loop.frozen_sample import FrozenSample
from swarm.api.loop.model_parts import are_finite, checked_model, class_name, tensor_of
from swarm.api.loop.weight_copies import WeightCopies
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.averaging.state.layout import fragment_layout
from swarm.config.loop import LoopConfig
from swarm.errors import ConfigError
from swarm.model.specs import FragmentSpec, TensorSpec

FRAGMENT_VALUES, MAX_PARAMETER_FRAGMENTS = 2_000_000, 4
"""A larger model is averaged in several fragments, whose uploads are staggered"""


class SharedTensors:
    """The tensors of a script's model that are averaged. Use it on the training thread.

    The constructor raises ConfigError if this model cannot be averaged. api/node/ has subclasses for several ranks."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer, *, ranks: int = 1) -> None:
        self.model = model = checked_model(model, optimizer)
        self.optimizer = optimizer
        self.ranks = ranks
        """The processes that take each step together. Each has a batch of its own, and the run counts batches"""
        trained = {name: one for name, one in model.named_parameters() if one.requires_grad and one.numel()}
        buffers = _shared_buffers(model)
        self.names = [*trained, *buffers]
        self._mirrors = self._create_mirrors(trained | buffers, buffers)
        """Copies that rounds use in place of what they cannot write to: buffers, which a module may replace at any
        time, and parameters in another memory format, such as channels last"""
        self.parameters = {_shared_name(name): one for name, one in (trained | self._mirrors).items()}
        groups = _split([_parameter_spec(name, one) for name, one in trained.items()])
        if buffers:  # flat, because rounds would whiten a matrix
            groups.append([TensorSpec(_shared_name(name), (one.numel(),), True) for name, one in buffers.items()])
        self.fragments = [
            FragmentSpec(index, (index, index + 1), tuple(sorted(group, key=lambda tensor: tensor.name)))
            for index, group in enumerate(groups)
        ]
        shapes = sorted((_shared_name(name), tuple(one.shape)) for name, one in (trained | buffers).items())
        values = sum(one.numel() for one in trained.values())
        self.unshared = {_shared_name(name): one for name, one in model.named_parameters() if not one.requires_grad}
        self.frozen = self.sample_unshared()
        self._names: dict[torch.Tensor, str] = {one: _shared_name(name) for name, one in model.named_parameters()}
        self.config = LoopConfig(
            model=f"{class_name(model)[:60]} with {values:,} trained values in {len(trained)} tensors",
            shapes_digest=hashlib.sha256(repr(shapes).encode()).hexdigest()[:32],
            frozen_digest=self.frozen.digest,
            buffer_fragment=len(groups) - 1 if buffers else None,
        )

    def _create_mirrors(self, tensors: Mapping[str, torch.Tensor], buffers: Collection[str]) -> dict[str, nn.Parameter]:
        return {
            name: nn.Parameter(self._mirrored(name).clone(memory_format=torch.contiguous_format), requires_grad=False)
            for name, one in tensors.items()
            if name in buffers or not one.is_contiguous()
        }

    def initial_states(self, num_buffers: int = 0) -> dict[int, GlobalState]:
        """The present weights as version 0, for a method with this many buffers."""
        weights = {one.index: fragment_layout(one).flatten(self.parameters) for one in self.fragments}
        return {index: initial_state(index, values, num_buffers) for index, values in weights.items()}

    def stepped_unshared(self) -> list[str]:
        """The unshared parameters that the optimizer has just stepped. Raises ConfigError if it has a new one."""
        stepped = (one for group in self.optimizer.param_groups for one in group["params"] if one.grad is not None)
        return [name for name in map(self._name_of, stepped) if name in self.unshared]

    def changed_unshared(self) -> list[str]:
        """The unshared parameters whose sample has changed. Raises ConfigError if the model has a new parameter."""
        sample = self.sample_unshared()
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad:
                self._name_of(parameter, f"the parameter {name}")
        return list(self.frozen.differing(sample.content))

    def sample_unshared(self) -> FrozenSample:
        return FrozenSample(self.unshared)

    def read_unshared(self, names: Collection[str]) -> dict[str, torch.Tensor]:
        """Return copies of these unshared parameters in main memory."""
        return {name: self.unshared[name].detach().to("cpu", copy=True).contiguous() for name in names}

    def write_unshared(self, values: Mapping[str, torch.Tensor]) -> None:
        for name, value in values.items():
            self.unshared[name].detach().copy_(value)

    def are_finite(self) -> bool:
        return are_finite(self.parameters.values())

    def _name_of(self, parameter: torch.Tensor, what: str = "a parameter of the optimizer") -> str:
        if parameter not in self._names:
            why = "it would be neither shared nor stored"
            do = "build the whole model first"
            raise ConfigError(f"{what} was added or replaced after the optimizer was wrapped", why=why, do=do)
        return self._names[parameter]

    def num_writes(self) -> int:
        """Grows when the model's parameters are changed in place, as by `load_state_dict`."""
        return sum(one._version for one, name in self._names.items() if name not in self.unshared)

    def is_read_due(self) -> bool:
        """Return whether `read_model` is cheap enough to be called after this step."""
        return True

    def read_model(self) -> bool:
        """Copy the model's tensors into their mirrors, after training has changed them. Return False if the tensors
        can no longer be read."""
        for name, mirror in self._mirrors.items():
            mirror.detach().copy_(self._mirrored(name))
        return True

    def write_model(self) -> None:
        """Copy the mirrors into the model's tensors. Call it after a round has changed `parameters`."""
        for name, values in self._model_values().items():
            self._tensor(name).copy_(values)

    def write_round(self, copies: WeightCopies, *, clears_state: bool) -> None:
        """Bring what a round has changed to the model and to its optimizer."""
        self.write_model()
        copies.follow(clears_state=clears_state)

    def load(self, states: Iterable[GlobalState]) -> None:
        """Set the model to these global states."""
        for state in states:
            for name, values in fragment_layout(self.fragments[state.fragment]).views(state.weights):
                self.parameters[name].detach().copy_(values.view(self.parameters[name].shape))
        self.write_model()

    def _mirrored(self, name: str) -> torch.Tensor:
        return self._tensor(name).sqrt() if is_variance(name) else self._tensor(name)

    def _model_values(self) -> dict[str, torch.Tensor]:
        return {name: mirror.square() if is_variance(name) else mirror for name, mirror in self._mirrors.items()}

    def _tensor(self, name: str) -> torch.Tensor:
        return tensor_of(self.model, name).detach()


def is_variance(name: str) -> bool:
    """Variances are shared as standard deviations, so that quantization cannot make one negative."""
    return name.rpartition(".")[2] == "running_var"


def _shared_name(name: str) -> str:
    """The same with and without torch.compile."""
    return name.replace("_orig_mod.", "")


def _shared_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """Counters stay local, and so do buffers with infinities, such as masks, whose differences are undefined."""
    persistent = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
    return {
        name: one
        for name, one in model.named_buffers()
        if id(one) in persistent and one.is_floating_point() and one.numel() and bool(one.isfinite().all())
    }


def _parameter_spec(name: str, parameter: torch.Tensor) -> TensorSpec:
    """A convolution's kernel becomes a matrix with a row for each output, so that rounds whiten it."""
    is_vector = parameter.dim() < 2
    shape = (parameter.numel(),) if is_vector else (len(parameter), parameter.numel() // len(parameter))
    return TensorSpec(_shared_name(name), shape, needs_more_bits=is_vector)


def _split(tensors: list[TensorSpec]) -> list[list[TensorSpec]]:
    """Groups of about the same size. They depend on names and shapes only, like the digest that peers compare."""
    tensors = sorted(tensors, key=lambda tensor: tensor.name)
    *starts, total = itertools.accumulate((math.prod(tensor.shape) for tensor in tensors), initial=0)
    count = min(MAX_PARAMETER_FRAGMENTS, math.ceil(total / FRAGMENT_VALUES))
    groups = itertools.groupby(zip(starts, tensors, strict=True), lambda pair: pair[0] * count // total)
    return [[tensor for _, tensor in group] for _, group in groups]
