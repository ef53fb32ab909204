"""Replays work from CUDA graphs while a switch is on. compile_trials.py decides when it is.

Python launches a kernel in about ten microseconds, which is longer than most kernels of a small model take. A graph
launches all kernels of a function at once. It repeats them on the same addresses, so the function must not wait for the
GPU, and everything that varies between its calls must be a tensor among its arguments.

The switch belongs to the process and not to a thread, because the backward pass runs on a thread of autograd.
"""

import contextlib
import functools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

Function = Callable[..., torch.Tensor]

_enabled: list[Graphs] = []


class _Captured(NamedTuple):
    graph: Any
    inputs: list[torch.Tensor]
    output: torch.Tensor


class Graphs:
    """The graphs of a peer. They never run at the same time, so they share one pool of memory.

    The pool takes the place of the activations in the memory plan, but other work cannot borrow it as it borrows those.
    `spare_bytes` is the memory that the plan leaves for such work."""

    def __init__(self, device: torch.device, spare_bytes: int) -> None:
        self._device = device
        self._spare_bytes = spare_bytes
        self._captured: dict[Hashable, _Captured] = {}
        self._warm: set[Hashable] = set()
        self._pool: Any = None
        self._pool_bytes = 0

    def __len__(self) -> int:
        return len(self._captured)

    def run(self, name: Hashable, function: Function, inputs: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return `function(*inputs)`, with the inputs on the GPU. The result is valid until the next call.

        All calls with one `name` must compute the same function. Each combination of shapes gets a graph."""
        if name not in self._warm:
            return self._warm_up(name, function, inputs)
        key = name, *(one.shape for one in inputs)
        if key not in self._captured:
            self._captured[key] = self._capture(function, inputs)
        captured = self._captured[key]
        for own, given in zip(captured.inputs, inputs, strict=True):
            own.copy_(given, non_blocking=True)
        captured.graph.replay()
        return captured.output

    def make_room(self) -> None:
        """Free the pool, unless work that needs as much memory fits beside it. Graphs are captured again when used."""
        if self._pool_bytes > self._spare_bytes:
            self._free_pool()

    def forget(self) -> None:
        """Discard all graphs, since the functions have changed or are no longer replayed."""
        self._warm.clear()
        self._free_pool()

    def _free_pool(self) -> None:
        self._captured.clear()
        self._pool = None
        self._pool_bytes = 0

    def _warm_up(self, name: Hashable, function: Function, inputs: Sequence[torch.Tensor]) -> torch.Tensor:
        """Libraries and the compiler prepare themselves in the first call, which a graph must not record."""
        self.make_room()
        on_device = [one.to(self._device, non_blocking=True) for one in inputs]
        own, stream = torch.cuda.current_stream(), _stream(self._device, 0)
        stream.wait_stream(own)
        try:
            with torch.cuda.stream(stream):
                output = function(*on_device)
        finally:
            own.wait_stream(stream)
        self._warm.add(name)
        return output

    def _capture(self, function: Function, inputs: Sequence[torch.Tensor]) -> _Captured:
        own_inputs = [one.to(self._device, non_blocking=True, copy=True) for one in inputs]
        self._pool = self._pool or torch.cuda.graph_pool_handle()
        graph = torch.cuda.CUDAGraph()
        # Other threads go on copying weights for the rounds.
        capturing = torch.cuda.graph(graph, self._pool, _stream(self._device, 0), capture_error_mode="thread_local")
        torch.cuda.empty_cache()
        reserved_bytes = torch.cuda.memory_reserved(self._device)
        # The outer context restores the stream, which torch does not if a capture fails.
        with torch.cuda.stream(torch.cuda.current_stream()), capturing:
            output = function(*own_inputs)
        self._pool_bytes += torch.cuda.memory_reserved(self._device) - reserved_bytes
        return _Captured(graph, own_inputs, output)


def is_enabled() -> bool:
    return bool(_enabled)


@contextlib.contextmanager
def enabled(graphs: Graphs | None) -> Iterator[None]:
    if graphs is None:
        yield
        return
    _enabled.append(graphs)
    try:
        yield
    finally:
        _enabled.pop()


def if_enabled(function: Callable[[torch.Tensor], torch.Tensor], values: torch.Tensor) -> torch.Tensor:
    """Return `function(values)`. While the switch is on, the result is valid only until the next replay."""
    if not _enabled:
        return function(values)
    return _enabled[-1].run((function, values.shape), function, [values])


@contextlib.contextmanager
def beside(*tasks: Callable[[], object]) -> Iterator[None]:
    """Run tasks that the block does not depend on. In a graph, each runs beside the block, so that kernels which are
    too small to fill the GPU take no time of their own. The tasks must write to tensors that exist already."""
    if not _enabled:
        for task in tasks:
            task()
        yield
        return
    own = torch.cuda.current_stream()
    branches = [_stream(own.device, 1 + number) for number in range(len(tasks))]
    for branch, task in zip(branches, tasks, strict=True):
        branch.wait_stream(own)
        with torch.cuda.stream(branch):
            task()
    try:
        yield
    finally:
        for branch in branches:
            own.wait_stream(branch)


@functools.cache
def _stream(device: torch.device, number: int) -> Any:
    """cuBLAS keeps a workspace for each stream, so there are few. The copies of the rounds use streams of the default
    priority, which torch would hand out a second time."""
    return torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]
