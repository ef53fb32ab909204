"""Times the largest matrix products of a training step on a device, to compare floating-point types."""

import time

import torch

TIMED_TOKENS, TIMED_WIDTH, TIMED_FEATURES = 1024, 2048, 8192
"""An MLP of a small model, whose arithmetic takes longer than launching the kernels and reading the operands"""
REPETITIONS = 4


def product_seconds(device: torch.device, dtype: torch.dtype, features: int) -> float:
    """The shortest time of a linear layer's forward product and input gradient. Raises what the device raises."""
    hidden = torch.full((TIMED_TOKENS, TIMED_WIDTH), 0.01, dtype=dtype, device=device)
    weight = torch.full((features, TIMED_WIDTH), 0.01, dtype=dtype, device=device)
    seconds = []
    for _ in range(REPETITIONS):  # the first one also loads or compiles kernels
        began = time.perf_counter()
        torch.mm(torch.mm(hidden, weight.T), weight)[0, 0].item()  # waits for this device, not for the current one
        seconds.append(time.perf_counter() - began)
    return min(seconds)
