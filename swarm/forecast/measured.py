"""Estimates this machine's training speed in less than a second."""

from __future__ import annotations

import time

import torch

from swarm.forecast.hardware import UTILISATION, HardwareSpec, hardware_spec

SIZE = 1024
MEASURE_S = 0.3
CPU_UTILISATION = 0.5
"""Training FLOP/s on a CPU, as a fraction of the FLOP/s of a plain matrix product"""


def measure_hardware(device: torch.device) -> HardwareSpec:
    """Estimate the training speed of a device by timing a matrix product."""
    matrix = torch.randn(SIZE, SIZE, device=device)
    share = CPU_UTILISATION if device.type == "cpu" else UTILISATION
    return hardware_spec(None, gpu_bytes=0, flops=share * 2 * SIZE**3 * _products_per_s(matrix))


def _products_per_s(matrix: torch.Tensor) -> float:
    """Matrix products per second, after one untimed warm-up product."""
    _ = (matrix @ matrix)[0, 0].item()
    began, count = time.monotonic(), 0
    while time.monotonic() - began < MEASURE_S:
        for _ in range(4):
            product = matrix @ matrix
        _ = product[0, 0].item()  # waits for the device
        count += 4
    return count / (time.monotonic() - began)
