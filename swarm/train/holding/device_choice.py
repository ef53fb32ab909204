"""Chooses a peer's device, and checks a GPU at the first start on it. The home folder remembers which have passed."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
from collections.abc import Callable
from pathlib import Path

import torch

from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.events import Event, Warning
from swarm.host import sensors
from swarm.host.device import choose_device, device_name, release_cached_memory
from swarm.train.holding.device_check import check_device
from swarm.version import VERSION

REPORT_DEVICE = "swarm doctor --benchmark prints a block for a bug report"


def choose_checked_device(
    config: PeerConfig, home: Path, emit: Callable[[Event], None]
) -> tuple[torch.device, str, PeerConfig]:
    """The device, the reason for it, and the config to train with. A GPU that fails the check in 16 bits is used in
    fp32. One that fails in fp32 gives way to the CPU, or raises ConfigError if `config` names it."""
    device, reason = choose_device(config.device, config.threads)
    if device.type == "cpu" or config.role != "trainer":
        return device, reason, config
    if config.on_busy_gpu == "pause" and sensors.is_wsl():
        emit(Warning("--on-busy-gpu has no effect under WSL2, where nvidia-smi lists no programs"))
    problem, name = _problem(device, config.weights, home), device_name(device)
    if not problem:
        return device, reason, config
    if config.weights == "auto" and not _problem(device, "fp32", home):
        emit(Warning(f"{name} does not train correctly in 16 bits ({problem}): using fp32. {REPORT_DEVICE}"))
        return device, reason, dataclasses.replace(config, weights="fp32")
    if config.device != "auto":
        raise ConfigError(
            f"{name} does not train correctly", why=problem,
            do=f"use --device cpu, or update the driver and torch. {REPORT_DEVICE}",
        )
    emit(Warning(f"{name} does not train correctly ({problem}): using the CPU. {REPORT_DEVICE}"))
    return torch.device("cpu"), f"{name} has failed its check", config


def _problem(device: torch.device, weights: str, home: Path) -> str:
    setup = [device_name(device), weights, torch.__version__, VERSION, *sensors.query_gpus("driver_version")]
    passed = home / "cache" / "devices" / hashlib.sha256(repr(setup).encode()).hexdigest()[:16]
    if passed.exists():
        return ""
    problem = check_device(device, weights=weights).problem
    release_cached_memory()  # the plan looks at what is free
    if not problem:
        with contextlib.suppress(OSError):  # then the next start checks again
            passed.parent.mkdir(parents=True, exist_ok=True)
            passed.touch()
    return problem
