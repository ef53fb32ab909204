"""Work that simulated peers need not repeat. It changes no result, only the time that a schedule takes."""

from __future__ import annotations

import contextlib
import functools
import gc
from collections.abc import Iterator
from unittest import mock

import torch

from swarm.codec import compress

CACHED_RESULTS = 256


@contextlib.contextmanager
def shortcuts() -> Iterator[None]:
    """All peers decode the same results, so each is decoded once. And the garbage collector, which would go through
    all objects of torch again and again, waits until the schedule is over."""
    decode = functools.lru_cache(CACHED_RESULTS)(compress.decompress_values)

    def decode_once(data: bytes, num_blocks: int, num_fine: int, bits: int) -> torch.Tensor:
        return decode(bytes(data), num_blocks, num_fine, bits).clone()

    was_enabled = gc.isenabled()
    gc.disable()
    try:
        with mock.patch.object(compress, "decompress_values", decode_once):
            yield
    finally:
        if was_enabled:
            gc.enable()
