"""Draws random initial weights in slices, with the same bits as `init_weights`.

The library's initialization is traced on the meta device. In most families it fills each matrix from a normal
distribution and may clear a padding row, which can be replayed for any range of the matrix.
"""

import copy
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import PreTrainedModel

from swarm.model.weights.weight_init import init_weights

GROUP_VALUES = 16
"""Uniform numbers are transformed by torch in groups of this size. It uses another algorithm for smaller tensors"""
DRAWN_VALUES = 2**20


@dataclass
class DrawnTensor:
    seed: int
    sizes: tuple[int, ...]
    """The sizes of the tensors that are drawn from this seed, up to and including this one"""
    mean: float = 0.0
    std: float = 1.0
    zeros: list[tuple[int, int]] = field(default_factory=list)
    """Ranges that are cleared afterwards"""
    _cursor: tuple[int, torch.Tensor, Iterator[torch.Tensor]] | None = None
    """The start and the values of the last slice that was drawn, and the following slices"""

    def read(self, start: int, end: int) -> torch.Tensor:
        """The values [start, end) of the flattened tensor. Reading backwards draws it again from its beginning."""
        if self._cursor is None or start < self._cursor[0]:
            self._cursor = 0, torch.empty(0), self._slices()
        position, drawn, following = self._cursor
        values = torch.empty(end - start)
        while True:
            part = drawn[max(0, start - position) : end - position]
            values[max(0, position - start) :][: len(part)] = part
            if position + len(drawn) >= end:
                break
            position += len(drawn)
            drawn = next(following)
        self._cursor = (position, drawn, following) if end < self.sizes[-1] else None
        for first, last in self.zeros:
            values[max(0, first - start) : max(0, last - start)] = 0
        return values

    def _slices(self) -> Iterator[torch.Tensor]:
        generator = torch.Generator().manual_seed(self.seed)
        for number, remaining in enumerate(self.sizes, 1):
            while remaining:
                count = DRAWN_VALUES if remaining >= DRAWN_VALUES + GROUP_VALUES else remaining
                values = torch.empty(count).normal_(self.mean, self.std, generator=generator)
                remaining -= count
                if number == len(self.sizes):
                    yield values


def drawn_tensors(skeleton: PreTrainedModel, seed: int) -> dict[str, DrawnTensor]:
    """The normally distributed parameters by name. `init_weights` sets the others as usual while these stay on the meta
    device. Empty if the family's initialization cannot be replayed."""
    model = copy.deepcopy(skeleton)
    trace = _Trace(model)
    try:
        with trace, _RefuseMetaChecks():
            init_weights(model, seed, includes_meta=True)
    except RuntimeError:  # also if the family needs values, which the meta device does not have
        return {}
    return {} if trace.other_seeds & trace.sizes.keys() else trace.drawn


class _Trace(TorchDispatchMode):
    def __init__(self, model: PreTrainedModel) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._names = {one.untyped_storage(): name for name, one in model.named_parameters()}
        self.drawn: dict[str, DrawnTensor] = {}
        self.sizes = defaultdict[int, list[int]](list)
        self.other_seeds: set[int] = set()
        """Those from which anything but `drawn` takes random numbers"""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        names = [self._names.get(one.untyped_storage(), "") for one in args if isinstance(one, torch.Tensor)]
        seed = torch.default_generator.initial_seed()
        if func is torch.ops.aten.normal_.default and names[0] and _is_whole(args[0]):
            self.sizes[seed].append(args[0].numel())
            self.drawn[names[0]] = DrawnTensor(seed, tuple(self.sizes[seed]), *args[1:])
            return args[0]
        if func is torch.ops.aten.zero_.default and names[0] in self.drawn and args[0].is_contiguous():
            start = args[0].storage_offset()
            self.drawn[names[0]].zeros.append((start, start + args[0].numel()))
        elif self.drawn.keys() & names and not func.is_view:
            raise NotImplementedError(f"{func} cannot be replayed in slices")
        elif torch.Tag.nondeterministic_seeded in func.tags:
            self.other_seeds.add(seed)
        return func(*args, **(kwargs or {}))


class _RefuseMetaChecks(TorchFunctionMode):
    """Functions such as `trunc_normal_` return early on the meta device, so the trace would miss their effect."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__self__", None) is torch.Tensor.is_meta:
            raise NotImplementedError("the initialization depends on the device")
        return func(*args, **(kwargs or {}))


def _is_whole(tensor: torch.Tensor) -> bool:
    return tensor.is_contiguous() and tensor.nbytes == tensor.untyped_storage().nbytes()
