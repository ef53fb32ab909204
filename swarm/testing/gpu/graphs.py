"""CUDA graphs on the stand-in device. A capture records the kernels with the addresses and numbers that they got, and
a replay repeats them without the Python code that launched them. So a value that a graph has wrongly fixed stays fixed.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves, tree_map

from swarm.testing.gpu.meter import meter

capturing: list[CudaGraph] = []


class _Memory:
    """A storage that was allocated in a capture. Once that is freed, each replay gets another one."""

    def __init__(self, storage: torch.UntypedStorage) -> None:
        self.storage = weakref.ref(storage)
        self.num_bytes = storage.nbytes()


class _View(NamedTuple):
    memory: _Memory
    dtype: torch.dtype
    layout: tuple[Any, ...]


class CudaGraph:
    def __init__(self) -> None:
        self._kernels: list[tuple[Callable[..., Any], Any, Any]] = []
        self._memories: dict[int, _Memory] = {}
        self.pool: Pool | None = None

    def allocated(self, values: torch.Tensor) -> None:
        storage = values.untyped_storage()
        self._memories[storage.data_ptr()] = _Memory(storage)

    def record(self, kernel: Callable[..., Any], args: list[Any], options: dict[str, Any], *, in_place: bool) -> Any:
        """Record `kernel(args, options)` on tensors of the CPU, and return its results. A real capture computes
        nothing, so a kernel that would change a tensor from before the capture does not run."""
        operands = tree_map(self._remembered, (args, options))
        is_skipped = in_place and not any(isinstance(self._remembered(one), _View) for one in tree_leaves(args[0]))
        if is_skipped:
            self._kernels.append((kernel, operands, None))
            return args[0] if isinstance(args[0], torch.Tensor) else None
        results = kernel(args, options)
        given = {one.untyped_storage().data_ptr() for one in _tensors((args, options))}
        for result in _tensors(results):
            if result.untyped_storage().data_ptr() not in given:
                self.allocated(result)
        self._kernels.append((kernel, operands, None if in_place else tree_map(self._remembered, results)))
        return results

    def replay(self) -> None:
        storages: dict[_Memory, torch.UntypedStorage] = {}

        def tensor_of(value: Any) -> Any:
            if not isinstance(value, _View):
                return value
            memory = value.memory
            if memory not in storages:
                kept = memory.storage()
                storages[memory] = _new_storage(memory.num_bytes) if kept is None else kept
            return torch.empty(0, dtype=value.dtype).set_(storages[memory], *value.layout)

        def restored(values: Any) -> Any:
            return tree_map(tensor_of, values, is_leaf=lambda value: isinstance(value, _View))

        with torch.no_grad(), torch.autocast("cpu", enabled=False):
            for kernel, operands, results in self._kernels:
                found = kernel(*restored(operands))
                for target, values in zip(_tensors(restored(results)), _tensors(found), strict=False):
                    if target.data_ptr() != values.data_ptr():
                        target.copy_(values)
        meter.count_launch("graph", 0)

    def _remembered(self, value: Any) -> Any:
        if not isinstance(value, torch.Tensor) or not value.numel():
            return value
        memory = self._memories.get(value.untyped_storage().data_ptr())
        if memory is None or memory.storage() is None:
            return value
        return _View(memory, value.dtype, (value.storage_offset(), value.shape, value.stride()))


class Pool:
    """It is as large as the peak of its largest capture, and lasts as long as its graphs."""

    def __init__(self) -> None:
        self._memory = torch.empty(0)

    def resize(self, num_bytes: int) -> int:
        """Returns the size before."""
        before = self._memory.numel()
        self._memory = torch.empty(0)
        self._memory = torch.empty(num_bytes, dtype=torch.uint8, device="cuda")
        return before


@contextmanager
def capture(graph: CudaGraph, pool: Pool, stream: Any, capture_error_mode: str) -> Iterator[None]:
    """Replaces `torch.cuda.graph`. The block allocates in the pool, so that is free meanwhile."""
    pool_bytes = pool.resize(0)
    before = meter.allocated_bytes
    capturing.append(graph)
    try:
        with meter.measure() as used:
            yield
    finally:
        capturing.pop()
    graph.pool = pool
    pool.resize(max(pool_bytes, used.peak_bytes - before))


def _new_storage(num_bytes: int) -> torch.UntypedStorage:
    return torch.empty(num_bytes, dtype=torch.uint8).untyped_storage()


def _tensors(values: Any) -> list[torch.Tensor]:
    return [one for one in tree_leaves(values) if isinstance(one, torch.Tensor)]
