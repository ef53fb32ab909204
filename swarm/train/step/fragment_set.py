"""The fragments that a peer holds, and their optimizer steps. Fragments may come and go while the peer trains."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch

from swarm.codec.transfer import Copier
from swarm.config import TrainConfig
from swarm.host.hardware.device import release_cached_memory
from swarm.model.compute.compile_trials import CompileTrials
from swarm.model.fragments import FragmentSpec
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.step.held_fragment import HeldFragment, OffloadedFragment

METAL_CACHE_STEPS = 50
"""Apple's allocator is emptied after this many steps. It reuses buffers of varying sizes badly, so its cache grows"""
OPTIMIZER_STEPS = "optimizer steps"


class FragmentSet(Mapping[int, HeldFragment]):
    """The fragments that a peer trains, by index. Use it on the training thread, or while that is stopped.

    Args:
        train: The settings of the optimizers.
        device: The device that computes.
        bits: The bits of the optimizers' moments, as in `FragmentOptimizer`.
        trials: The trials that decide whether optimizer steps are compiled.
        warn: Receives messages for the user.
    """

    def __init__(
        self,
        train: TrainConfig,
        device: torch.device,
        *,
        bits: int = 32,
        trials: CompileTrials | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.specs: dict[int, FragmentSpec] = {}
        self.parameters: dict[str, torch.nn.Parameter] = {}
        """The working weights, by name in the whole model"""
        self.device = device
        self.offloads_inputs = False
        """Whether the inputs of offloaded layers wait in main memory for the backward pass"""
        self._train = train
        self._copier = Copier(device)
        self._bits = bits
        self._trials = trials or CompileTrials(device)
        self._warn = warn
        self._fragments: dict[int, HeldFragment] = {}
        self._norms: dict[int, list[float]] = {}
        """The results of `read_norms`, until `clip` uses them"""
        self._was_finite = True
        self._steps = 0.0

    def __getitem__(self, index: int) -> HeldFragment:
        return self._fragments[index]

    def __iter__(self) -> Iterator[int]:
        return iter(self._fragments)

    def __len__(self) -> int:
        return len(self._fragments)

    def add(self, spec: FragmentSpec, tensors: Mapping[str, torch.Tensor]) -> None:
        """Add a fragment with a new optimizer. It is offloaded if its parameters are not on the device."""
        if tensors[spec.tensors[0].name].device.type == self.device.type:
            fragment = HeldFragment(spec, tensors, self._train, self._bits)
        else:
            fragment = OffloadedFragment(spec, tensors, self._train, self._bits, self._copier)
        self._fragments[spec.index] = fragment
        self.specs[spec.index] = spec
        self.parameters.update(fragment.parameters)

    def remove(self, index: int) -> None:
        del self.specs[index]
        for name in self._fragments.pop(index).parameters:
            self.parameters.pop(name).grad = None

    def optimizers(self) -> dict[int, FragmentOptimizer]:
        return {index: fragment.optimizer for index, fragment in self.items()}

    def reset_optimizer(self, index: int) -> None:
        self[index].reset_optimizer(self._bits)

    def use_eight_bits(self) -> None:
        """Give all fragments new optimizers with 8-bit moments. As at a start, their learning rate ramps up."""
        self._bits = 8
        for index in self:
            self.reset_optimizer(index)

    def zero_grad(self) -> None:
        self._norms.clear()
        for fragment in self.values():
            fragment.optimizer.zero_grad()

    @contextmanager
    def with_gradients(self, index: int, gradients: Mapping[str, torch.Tensor]) -> Iterator[None]:
        """Replace a fragment's gradients within the block. The peer may be in the middle of a batch of its own."""
        fragment = self[index]
        own = fragment.optimizer.gradients()
        own_dtypes = [weight.grad_dtype for weight in fragment.weights.values()]
        fragment.optimizer.set_gradients([gradients.get(name) for name in fragment.weights])
        self._norms.pop(index, None)
        try:
            yield
        finally:
            fragment.optimizer.set_gradients(own)
            for weight, dtype in zip(fragment.weights.values(), own_dtypes, strict=True):
                weight.grad_dtype = dtype

    def read_norms(self, indices: Collection[int], *scalars: torch.Tensor) -> list[float]:
        """Read the gradient norms of these fragments for `are_finite` and `clip`, and return the values of `scalars`.
        All of them take one copy, so that the host waits for the device only once."""
        norms = {index: self[index].optimizer.norms() for index in indices}
        all_norms = [norm for own in norms.values() for norm in own]
        values = iter(torch.stack([*all_norms, *scalars]).tolist())
        for index, own in norms.items():
            self._norms[index] = [next(values) for _ in own]
        return list(values)

    def are_finite(self, indices: Collection[int]) -> bool:
        if unread := [index for index in indices if index not in self._norms]:
            self.read_norms(unread)
        return all(math.isfinite(self._norms[index][0]) for index in indices)

    def clip(self, indices: Collection[int]) -> bool:
        """Clip the gradient of each of these fragments. Returns False if one is not finite."""
        is_finite = self.are_finite(indices)
        for index in indices:
            self[index].optimizer.clip(self._norms.pop(index))
        self.report(is_finite)
        return is_finite

    def report(self, is_finite: bool) -> None:
        """Warn about the first of consecutive steps that are skipped."""
        if self._was_finite and not is_finite:
            self._warn("a gradient was not finite: skipped that step")
        self._was_finite = is_finite

    def step(
        self,
        learning_rate: float,
        indices: Collection[int],
        *,
        within: Callable[[int], AbstractContextManager[object]] = nullcontext,
    ) -> bool:
        """Clip the gradients of some fragments, and take a step of their optimizers.

        Args:
            learning_rate: The learning rate of this step.
            indices: The fragments, whose gradients must be complete.
            within: Returns a context for a fragment's index. Its working weights change only inside that context.

        Returns:
            False if a gradient is not finite. Nothing has changed then.
        """
        if not self.clip(indices):
            return False
        if self._trials.is_open:
            self._try_compiling(indices)
        with self._trials.timing(), self._trials.running(OPTIMIZER_STEPS, can_replay=True):
            for index in indices:
                self[index].step(learning_rate, within(index))
        self._steps += len(indices) / len(self)
        if self._steps >= METAL_CACHE_STEPS and self.device.type == "mps":
            self._steps = 0.0
            release_cached_memory()
        return True

    def _try_compiling(self, indices: Collection[int]) -> None:
        """Offer the trials one dry run of the optimizer for each distinct shape."""
        runs = {shape: run for index in indices for shape, run in self[index].optimizer.dry_runs().items()}
        if runs:
            self._trials.try_if_due(OPTIMIZER_STEPS, lambda: (run() for run in runs.values()), can_replay=True)
