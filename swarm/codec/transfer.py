"""Copies between main memory and a graphics card while the device keeps computing.

A plain copy waits in the stream of the training kernels, and later kernels wait for the copy. These copies have a
stream for each direction, and go through pinned memory, which the device reads and writes by itself. torch keeps pinned
buffers for reuse and never returns them to the system, so they are small.

On any other device, and on a card that has failed their check, each function makes an ordinary copy.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Literal

import torch

from swarm.host.hardware.device import has_own_memory
from swarm.host.hardware.device_faults import COPY_STREAMS, fault_of

PINNED_BYTES = 2**23
"""The size of one pinned buffer"""

_worker = ThreadPoolExecutor(1, thread_name_prefix="transfer")


def to_device(values: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a flat CPU tensor to `device`, for the current stream. Does not wait for that stream's kernels."""
    if not _has_streams(device):
        return values.to(device)
    compute = current_stream(device)
    copies = _stream(device, "to device")
    with on_stream(copies, device):
        moved = torch.empty_like(values, device=device)
        for source, target in _pieces(values, moved):
            pinned = _pinned_like(source).copy_(source)
            copies.synchronize()  # so that two buffers are enough
            target.copy_(pinned, non_blocking=True)
    compute.wait_stream(copies)
    moved.record_stream(compute)  # otherwise its memory is reused as soon as Python releases it
    return moved


def to_host(values: torch.Tensor, out: torch.Tensor) -> None:
    """Copy a flat tensor to `out` in main memory, on the current stream, and wait for it."""
    if not _has_streams(values.device):
        out.copy_(values)
        return
    for source, target in _pieces(values, out):
        target.copy_(_pinned_like(source).copy_(source))


@contextmanager
def reading_stream(device: torch.device) -> Iterator[None]:
    """Kernels and copies within come after all that was launched before, and do not hold up what other threads launch.
    The caller keeps the tensors that they read alive and unchanged until the end."""
    if not _has_streams(device):
        yield
        return
    compute = current_stream(device)
    with _on_reading_stream(device) as copies:
        copies.wait_stream(compute)
        yield


def read_in_background[T](read: Callable[[torch.Tensor], T], values: torch.Tensor) -> Future[T]:
    """Wait until `values` are computed, then run `read(values)` on another thread and stream."""
    if not _has_streams(values.device):
        done: Future[T] = Future()
        done.set_result(read(values))
        return done

    def run() -> T:
        with _on_reading_stream(values.device):
            return read(values)

    current_stream(values.device).synchronize()  # an event would do, but callers measure the time to compute
    return _worker.submit(run)


def staging_buffer(length: int, dtype: torch.dtype) -> torch.Tensor:
    """An empty tensor in pinned memory. If the system refuses, as WSL2 does beyond a limit, it is in pageable memory,
    from which copies are slower."""
    try:
        return torch.empty(length, dtype=dtype, device="cpu", pin_memory=True)
    except RuntimeError:
        return torch.empty(length, dtype=dtype, device="cpu")


def current_stream(device: torch.device) -> torch.Stream:
    stream: torch.Stream = torch.get_device_module(device).current_stream(device)
    return stream


def new_stream(device: torch.device) -> torch.Stream:
    stream: torch.Stream = torch.get_device_module(device).Stream(device)
    return stream


@contextmanager
def on_stream(stream: torch.Stream, device: torch.device) -> Iterator[None]:
    """Make `stream` the current one. Its device becomes current first, since leaving would otherwise touch GPU 0."""
    module = torch.get_device_module(device)
    with module.device(device), module.stream(stream):
        yield


@contextmanager
def _on_reading_stream(device: torch.device) -> Iterator[torch.Stream]:
    copies = _stream(device, "to host")
    try:
        with on_stream(copies, device):
            yield copies
    finally:
        copies.synchronize()


def _record_event(device: torch.device) -> torch.Event | None:
    if not _has_streams(device):
        return None
    event: torch.Event = torch.get_device_module(device).Event()
    event.record(current_stream(device))
    return event


def _has_streams(device: torch.device) -> bool:
    return device.type in ("cuda", "xpu") and not fault_of(device, COPY_STREAMS)


@functools.cache
def _stream(device: torch.device, direction: Literal["to device", "to host"]) -> torch.Stream:
    return new_stream(device)


def _pinned_like(values: torch.Tensor) -> torch.Tensor:
    return staging_buffer(values.numel(), values.dtype).view(values.shape)


def _pieces(source: torch.Tensor, target: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    length = PINNED_BYTES // source.element_size()
    return zip(torch.split(source, length), torch.split(target, length), strict=True)


class Copier:
    """Brings layers to a device and back while the device computes, in the order of the requests.

    Filling the pinned buffers keeps a thread busy, so it cannot be the one that launches kernels."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="copier")

    def to_device(self, tensors: Sequence[torch.Tensor]) -> Future[list[torch.Tensor]]:
        """The copy begins once the kernels that were launched so far have ended. The host runs ahead of the device, and
        would otherwise allocate further layers before the memory of earlier ones is free."""
        launched = _record_event(self.device)

        def copy() -> list[torch.Tensor]:
            if launched is not None:
                launched.synchronize()
            return [to_device(one.reshape(-1), self.device).view(one.shape) for one in tensors]

        return self._submit(copy)

    def to_host(
        self,
        tensors: Sequence[torch.Tensor],
        targets: Sequence[torch.Tensor],
        within: AbstractContextManager[object] | None = None,
    ) -> Future[None]:
        """The targets change only inside the context `within`."""

        def copy() -> None:
            with within or nullcontext(), reading_stream(self.device):
                for tensor, target in zip(tensors, targets, strict=True):
                    to_host(tensor.reshape(-1), target.view(-1))

        return self._submit(copy)

    def _submit[T](self, copy: Callable[[], T]) -> Future[T]:
        if has_own_memory(self.device):
            return self._thread.submit(copy)
        done = Future[T]()
        done.set_result(copy())  # only one thread may use Apple's GPU
        return done
