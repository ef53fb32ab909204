"""Copies lists of tensors between main memory and a device while the device computes.

The copies pass through the small pinned buffers of codec/transfer.py. Filling these keeps a thread busy, so it cannot
be the one that launches kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

import torch

from swarm.codec import transfer
from swarm.host.hardware.device import has_own_memory

T = TypeVar("T")


class Copier:
    """Copies run in the order of their requests."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="copier")

    def to_device(self, tensors: Sequence[torch.Tensor]) -> Future[list[torch.Tensor]]:
        return self._submit(
            lambda: [transfer.to_device(one.reshape(-1), self.device).view(one.shape) for one in tensors]
        )

    def to_host(
        self,
        tensors: Sequence[torch.Tensor],
        targets: Sequence[torch.Tensor],
        within: AbstractContextManager[object] | None = None,
    ) -> Future[None]:
        """The targets change only inside the context `within`."""

        def copy() -> None:
            with within or nullcontext(), transfer.reading_stream(self.device):
                for tensor, target in zip(tensors, targets, strict=True):
                    transfer.to_host(tensor.reshape(-1), target.view(-1))

        return self._submit(copy)

    def _submit(self, copy: Callable[[], T]) -> Future[T]:
        if has_own_memory(self.device):
            return self._thread.submit(copy)
        done = Future[T]()
        done.set_result(copy())  # only one thread may use Apple's GPU
        return done
