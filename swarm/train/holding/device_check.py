"""Chooses a peer's device and its precision, at the first start on a GPU. The home folder remembers the result.

The precision is the fastest in the products of an LM head. The check then takes two inner steps of a tiny model with a
real vocabulary, on the device and in fp32 on the CPU. This takes a few seconds, and finds drivers and builds of torch
that fail in an operator or compute something else.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import math
import platform
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.errors import ConfigError, one_line
from swarm.events import Event, Warning
from swarm.host import sensors
from swarm.host.device import choose_device, device_name, release_cached_memory
from swarm.host.device_timing import product_seconds
from swarm.model.compute.autocast import fast_half_dtype, set_fast_half_dtype
from swarm.train.holding.held_model import build_held_model
from swarm.train.holding.memory_modes import MemoryMode, memory_modes
from swarm.train.optim.inner import InnerOptimizer
from swarm.version import VERSION

CHECK_VOCABULARY = 50_257
"""GPT-2's. Some kernels fail only in sums over more than 32,767 values, or over an odd number of them"""
CHECK_MODEL = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "vocab_size": CHECK_VOCABULARY,
}
CHECK_TEXTS = (((1, 40), (8, 24)),) * 2
CHECK_RATE = 1e-3
FP32_TOLERANCE, HALF_TOLERANCE, PROGRESS_TOLERANCE = 1e-3, 0.05, 0.1
"""relative errors: of the gradient in each precision, and of what one step takes off the loss"""
DIRTY_BYTES = (2**16, 2**19, 2**22, 2**25, 2**27)
"""sizes of the blocks that are filled with NaN, to cover the allocators' pools for small and large tensors"""
MIN_SPEEDUP = 1.2
"""by which a type must beat the one before it in `PRECISIONS`, to pay for casts or for loss scaling"""
PRECISIONS = {"float32": None, "bfloat16": torch.bfloat16, "float16": torch.float16}
"""name -> 16-bit type, from the most to the least robust"""
REPORT_DEVICE = "swarm doctor --benchmark prints a block for a bug report"


class DeviceCheck(NamedTuple):
    problem: str
    """empty if the device trains correctly"""
    gradient_error: float = 0.0
    """the largest one, relative to the gradient's norm"""


def check_device(device: torch.device, *, weights: str = "auto") -> DeviceCheck:
    """Test full training on plain rows, and LoRA on packed rows. `weights`: as in `PeerConfig`."""
    largest = 0.0
    for lora in (False, True):
        exact, exact_progress = _on_cpu(lora)
        try:
            mode = fastest_mode(_run_of(lora), device, weights=weights)
            gradient, progress = _two_steps(lora, device, mode)
        except Exception as error:  # each driver and operator fails in its own way
            return DeviceCheck(f"a training step fails: {one_line(error)}")
        difference = float((gradient - exact).norm() / exact.norm())
        if not difference <= (HALF_TOLERANCE if mode.autocast or mode.uses_bf16 else FP32_TOLERANCE):
            return DeviceCheck(f"its gradient differs from the CPU's by {difference:.1%}")
        if not abs(progress / exact_progress - 1) <= PROGRESS_TOLERANCE:
            return DeviceCheck(f"a step lowers the loss by {progress:.3g}, and by {exact_progress:.3g} on the CPU")
        largest = max(largest, difference)
    return DeviceCheck("", largest)


def measure_precision(device: torch.device) -> dict[str, float]:
    """Time a GPU in each of the `PRECISIONS`, and make the best one this process's `fast_half_dtype`. Returns the
    seconds of those that work. If not even fp32 does, as when the GPU's memory is taken, nothing is chosen."""
    seconds = {}
    for name, half in PRECISIONS.items():
        with contextlib.suppress(RuntimeError, TypeError):  # mps raises TypeError for a type that it lacks
            seconds[name] = product_seconds(device, half or torch.float32, CHECK_VOCABULARY)
        release_cached_memory()
    if (best := "float32") in seconds:
        for name in seconds:
            best = name if MIN_SPEEDUP * seconds[name] <= seconds[best] else best
        set_fast_half_dtype(device, PRECISIONS[best])
    return seconds


def fastest_mode(run: RunConfig, device: torch.device, *, weights: str = "auto") -> MemoryMode:
    return next(memory_modes(run, PeerConfig(weights=weights), device, round_bytes=0))


def inner_optimizer_on(run: RunConfig, device: torch.device, mode: MemoryMode) -> InnerOptimizer:
    """Builds the run's whole model on the device, as a peer in this mode trains it."""
    held = build_held_model(run, device=device)
    held.model.to(device)  # type: ignore[arg-type]
    mode.prepare_model(held.model)
    return InnerOptimizer(
        held.model,
        held.fragments,
        run,
        optimizer_bits=mode.optimizer_bits,
        at_once=mode.forward_sequences,
        autocast=mode.autocast,
    )


def _run_of(lora: bool) -> RunConfig:
    model = ModelConfig(config=CHECK_MODEL, lora=LoraConfig() if lora else None)
    train = TrainConfig(sequence_length=64, batch_sequences=2, ramp_steps=1)
    return RunConfig("check", model, DataConfig(stdlib=True), fragments=1, train=train)


@functools.cache
def _on_cpu(lora: bool) -> tuple[torch.Tensor, float]:
    return _two_steps(lora, torch.device("cpu"), MemoryMode())


def _two_steps(lora: bool, device: torch.device, mode: MemoryMode) -> tuple[torch.Tensor, float]:
    """The first gradient, and by how much the first step lowers the loss."""
    tokens = torch.randint(CHECK_VOCABULARY, (2, 64), generator=torch.Generator().manual_seed(0))
    inner, batch = inner_optimizer_on(_run_of(lora), device, mode), Batch(tokens, CHECK_TEXTS if lora else None)
    _dirty_memory(device)
    before = inner.forward_backward(batch)
    gradients = [parameter.grad for parameter in inner.parameters.values()]
    gradient = torch.cat([one.flatten().to("cpu", torch.float32) for one in gradients if one is not None])
    inner.step(CHECK_RATE)
    return gradient, before - inner.forward_backward(batch)


def _dirty_memory(device: torch.device) -> None:
    """Leave NaN in the allocator's cache. A kernel that reads past its operands finds only zeros in fresh memory."""
    if device.type != "cpu":
        blocks = [torch.full((size // 4,), math.nan, device=device) for size in DIRTY_BYTES for _ in range(2)]
        del blocks


def choose_checked_device(
    config: PeerConfig, home: Path, emit: Callable[[Event], None]
) -> tuple[torch.device, str, PeerConfig]:
    """The device, the reason for it, and the config to train with. A GPU that fails the check in 16 bits is used in
    fp32. One that fails in fp32 falls back to the CPU, or raises ConfigError if `config` names it."""
    device, reason = choose_device(config.device, config.threads)
    if device.type == "cpu" or config.role != "trainer":
        return device, reason, config
    if config.on_busy_gpu == "pause" and sensors.is_wsl():
        emit(Warning("--on-busy-gpu has no effect under WSL2, where nvidia-smi lists no programs"))
    name, problem = device_name(device), _problem(device, "fp32", home)
    if not problem and config.weights != "fp32":
        problem = _problem(device, config.weights, home)
        if problem and config.weights == "auto":
            emit(Warning(f"{name} does not train correctly in 16 bits ({problem}): using fp32. {REPORT_DEVICE}"))
            set_fast_half_dtype(device, None)
            return device, reason, dataclasses.replace(config, weights="fp32")
    if not problem:
        return device, reason, config
    if config.device != "auto":
        raise ConfigError(
            f"{name} does not train correctly",
            why=problem,
            do=f"use --device cpu, or update the driver and torch. {REPORT_DEVICE}",
        )
    emit(Warning(f"{name} does not train correctly ({problem}): using the CPU. {REPORT_DEVICE}"))
    return torch.device("cpu"), f"{name} has failed its check", config


def _problem(device: torch.device, weights: str, home: Path) -> str:
    """Unless `weights` is fp32, this also sets the device's 16-bit type."""
    drivers = [platform.platform(), *sensors.query_gpus("driver_version")]  # all but NVIDIA's come with the system
    setup = [device_name(device), weights, torch.__version__, VERSION, *drivers]
    passed = home / "cache" / "devices" / hashlib.sha256(repr(setup).encode()).hexdigest()[:16]
    with contextlib.suppress(OSError, ValueError, KeyError):
        set_fast_half_dtype(device, PRECISIONS[passed.read_text()])
        return ""
    if weights == "fp32":
        set_fast_half_dtype(device, None)
    is_measured = weights == "fp32" or "float32" in measure_precision(device)
    half = fast_half_dtype(device)
    problem = "" if weights == "auto" and half is None else check_device(device, weights=weights).problem
    release_cached_memory()  # the plan looks at what is free
    if is_measured and not problem:
        with contextlib.suppress(OSError):  # then the next start checks again
            passed.parent.mkdir(parents=True, exist_ok=True)
            passed.write_text(next(name for name, dtype in PRECISIONS.items() if dtype == half))
    return problem
