"""Times the largest matrix products of a training step on a device, to compare floating-point types."""

from __future__ import annotations

import time

import torch

TIMED_TOKENS, TIMED_WIDTH = 1024, 512
"""enough that the arithmetic takes longer than launching the kernels and reading the operands"""
REPETITIONS = 4


def product_seconds(device: torch.device, dtype: torch.dtype, vocabulary: int) -> float:
    """The shortest time of an LM head's forward product and input gradient. Raises what the device raises."""
    hidden = torch.full((TIMED_TOKENS, TIMED_WIDTH), 0.01, dtype=dtype, device=device)
    head = torch.full((vocabulary, TIMED_WIDTH), 0.01, dtype=dtype, device=device)
    synchronize, seconds = torch.get_device_module(device).synchronize, []
    for _ in range(REPETITIONS):  # the first one also loads or compiles kernels
        began = time.perf_counter()
        torch.mm(torch.mm(hidden, head.T), head)
        synchronize()
        seconds.append(time.perf_counter() - began)
    return min(seconds)
