"""Reads parts of a frozen base for other peers, without disturbing the device that trains with it."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from swarm.errors import PeerRefused
from swarm.host.device import is_single_threaded


class BaseReader:
    """Used on the network's event loop."""

    def __init__(self, file_of: Callable[[int], Path | None]) -> None:
        """`file_of(fragment)`: the file in the home folder with that part of the base, if there is one."""
        self._file_of = file_of
        self._stream: torch.cuda.Stream | None = None
        self._computed: weakref.WeakValueDictionary[str, torch.Tensor] = weakref.WeakValueDictionary()

    async def read(self, fragment: int, name: str, tensor: torch.Tensor, span: slice, dtype: torch.dtype) -> bytes:
        """A span of the flattened `tensor`, which is in memory under this name. Raises PeerRefused."""
        if is_single_threaded(tensor.device):
            return await asyncio.to_thread(self._from_file, fragment, name, span, dtype)
        if not tensor.is_cuda:
            return await asyncio.to_thread(_to_bytes, tensor, span, dtype)
        # on the training stream, each chunk would wait for all queued kernels. Frozen values are written only once
        stream = self._stream = self._stream or torch.cuda.Stream(tensor.device)  # type: ignore[no-untyped-call]
        if self._computed.get(name) is not tensor:
            stream.wait_stream(torch.cuda.current_stream(tensor.device))
            self._computed[name] = tensor

        def copy() -> bytes:
            with torch.cuda.stream(stream):
                return _to_bytes(tensor, span, dtype)

        return await asyncio.to_thread(copy)

    def _from_file(self, fragment: int, name: str, span: slice, dtype: torch.dtype) -> bytes:
        if (file := self._file_of(fragment)) is not None:
            with contextlib.suppress(OSError, SafetensorError), safe_open(file, framework="pt") as mapped:
                return _to_bytes(mapped.get_tensor(name), span, dtype)
        raise PeerRefused("that part of the base is only in an Apple GPU, which cannot be read beside the training")


def _to_bytes(tensor: torch.Tensor, span: slice, dtype: torch.dtype) -> bytes:
    return tensor.detach().reshape(-1)[span].cpu().to(dtype).view(torch.uint8).numpy().tobytes()
