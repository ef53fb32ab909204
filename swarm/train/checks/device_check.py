"""Chooses a peer's device and its precision, at the first start on a GPU. The home folder remembers the result.

The precision is the fastest in the products of a linear layer. The check then generates and takes two inner steps with
a tiny model that has a real vocabulary, on the device and in fp32 on the CPU. This takes a few seconds, and finds
drivers and builds of torch that fail in an operator or compute something else. What depends on the run's own weights
is left to precision_check.py.
"""

import contextlib
import dataclasses
import functools
import hashlib
import math
import platform
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.data.text.general_text import is_pretrained
from swarm.errors import ConfigError, one_line
from swarm.events import Event, Warning
from swarm.host.hardware import sensors
from swarm.host.hardware.device import (
    choose_device,
    device_name,
    has_own_memory,
    is_out_of_memory,
    rehearse_on_rocm,
    release_cached_memory,
)
from swarm.host.hardware.device_faults import COPY_STREAMS, avoid, fault_of, faults_of
from swarm.host.hardware.device_timing import TIMED_FEATURES, TIMED_TOKENS, TIMED_WIDTH, product_seconds
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.host.system import IS_WINDOWS
from swarm.model.compute.autocast import fast_half_dtype, half_autocast, has_bf16_tensor_cores, set_fast_half_dtype
from swarm.model.compute.comparison import HALF_TOLERANCE, mismatch, relative_error
from swarm.train.checks.feature_checks import check_features, check_varlen_attention
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.memory.memory_modes import MemoryMode, memory_modes
from swarm.train.memory.offload_modes import weight_formats
from swarm.train.optim.muon import orthogonal
from swarm.train.step.training_step import TrainingStep
from swarm.version import VERSION

CHECK_VOCABULARY = 50_257
"""GPT-2's. Some kernels fail only in sums over more than 32,767 values, or over an odd number of them"""
CHECK_MODEL = {
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "vocab_size": CHECK_VOCABULARY,
}
OFFLOADED_MODEL = {
    "model_type": "gptj",
    "n_embd": 256,
    "n_head": 1,
    "n_inner": 256,
    "rotary_dim": 64,
    "vocab_size": 1024,
    "bos_token_id": 0,
    "eos_token_id": 0,
}
"""This model has the heads of GPT-J-6B, whose size takes other attention kernels"""
CHECK_RATE = 1e-3
MUON_SHAPES = ((2, 256, 192), (2, 128, 512))
"""In fp32, wide matrices take another path through the iteration"""
FP32_TOLERANCE, PROGRESS_TOLERANCE = 1e-3, 0.1
"""The relative errors of the gradient and the logits in fp32, and of what one step takes off the loss"""
DIRTY_BYTES = (2**16, 2**19, 2**22, 2**25, 2**27)
"""The sizes of the blocks that are filled with NaN, to cover the allocators' pools for small and large tensors"""
MIN_SPEEDUP = 1.2
"""The factor by which a type must beat the one before it in `PRECISIONS`, to pay for casts or for loss scaling"""
PRECISIONS = {"float32": None, "bfloat16": torch.bfloat16, "float16": torch.float16}
"""The 16-bit type of each precision, from the most to the least robust"""
TIMING_ROUNDS = 3
"""The types alternate, because the clock of an idle GPU takes a while to rise"""
REPORT_DEVICE = "swarm doctor --benchmark prints a block for a bug report"


class DeviceFull(ConfigError):
    """A device could not be checked for lack of memory, so nothing is known against it."""


class _Case(NamedTuple):
    lora: bool
    texts: tuple[tuple[int, int], ...] | None = None
    """The segments of each row"""
    shape: tuple[int, int] = (2, 64)
    streamed_layers: int = 0
    offloads_layers: bool = False


CHECK_CASES = (
    _Case(lora=False),
    _Case(lora=True, texts=((1, 40), (8, 24))),
    # a causal text, short texts and a long prefix, which each take another path through attention
    _Case(lora=True, texts=((1, 2), (-590, 598), *[(60, 64)] * 8, (930, 936)), shape=(1, 2048), streamed_layers=3),
    _Case(lora=False, texts=((1, 40), (8, 24)), offloads_layers=True),
)


class _Outcome(NamedTuple):
    logits: torch.Tensor
    """The tensor is empty with offloading, which does not generate"""
    gradients: list[torch.Tensor]
    progress: float
    """How much the first step lowers the loss"""


class DeviceCheck(NamedTuple):
    problem: str
    """What is wrong, or an empty string if the device trains correctly"""
    gradient_error: float = 0.0
    """The largest one, relative to the gradient's norm"""


def check_device(device: torch.device, *, weights: str = "auto") -> DeviceCheck:
    """Compare the device with the CPU in each of the `CHECK_CASES`. `weights`: as in `PeerConfig`. Features that fail
    are no problem, since this process does without them from now on (`faults_of`). Raises DeviceFull."""
    with _needing_memory(device):
        return _check_all_cases(device, weights)


@contextlib.contextmanager
def _needing_memory(device: torch.device) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        raise DeviceFull(
            f"{device_name(device)} has too little free memory for its self-check",
            do="close other programs that use it, or use --device cpu",
        ) from None


def _check_all_cases(device: torch.device, weights: str) -> DeviceCheck:
    if device.type != "cpu":
        check_features(device)
    largest = 0.0
    for case in CHECK_CASES:
        check = _check_case(case, device, weights)
        if check.problem and case.offloads_layers and has_own_memory(device) and not fault_of(device, COPY_STREAMS):
            avoid(device, COPY_STREAMS, f"with offloading {check.problem}")
            check = _check_case(case, device, weights)
        if check.problem:
            return check
        largest = max(largest, check.gradient_error)
    return DeviceCheck(_muon_problem(device), largest)


def _check_case(case: _Case, device: torch.device, weights: str) -> DeviceCheck:
    exact = _on_cpu(case)
    try:
        mode = fastest_mode(_run_of(case), device, weights=weights)
        if case.streamed_layers and has_own_memory(device):
            mode = dataclasses.replace(mode, recompute=True, streamed_layers=case.streamed_layers)
        if case.offloads_layers:
            mode = dataclasses.replace(
                weight_formats(mode, PeerConfig(weights=weights), device)[0], offloads_inputs=True
            )
        found = _outcome(case, device, mode)
    except Exception as error:  # each driver and operator fails in its own way
        if is_out_of_memory(error):
            raise
        return DeviceCheck(f"a training step or generation fails: {one_line(error)}")
    tolerance = HALF_TOLERANCE if mode.autocast or mode.uses_bf16 else FP32_TOLERANCE
    if len(found.gradients) != len(exact.gradients):
        return DeviceCheck("its gradient differs from the CPU's: it is not finite")
    if difference := mismatch(found.gradients, exact.gradients, tolerance):
        return DeviceCheck(f"its gradient differs from the CPU's {difference}")
    if difference := mismatch([found.logits], [exact.logits], tolerance):
        return DeviceCheck(f"its logits in generation differ from the CPU's {difference}")
    if not abs(found.progress / exact.progress - 1) <= PROGRESS_TOLERANCE:
        return DeviceCheck(f"a step lowers the loss by {found.progress:.3g}, on the CPU by {exact.progress:.3g}")
    return DeviceCheck("", relative_error(found.gradients, exact.gradients))


def _muon_problem(device: torch.device) -> str:
    """The loss after a step would not show a wrong update, since the LM head causes most of its change."""
    momenta = [torch.randn(shape, generator=torch.Generator().manual_seed(0)) for shape in MUON_SHAPES]
    try:
        found = [orthogonal(one.to(device)).cpu() for one in momenta]
    except Exception as error:  # each driver fails in its own way
        if is_out_of_memory(error):
            raise
        return f"Muon fails: {one_line(error)}"
    difference = mismatch(found, [orthogonal(one) for one in momenta], HALF_TOLERANCE)
    return difference and f"Muon's update differs from the CPU's {difference}"


def measure_precision(device: torch.device) -> dict[str, float]:
    """Time a GPU in each of the `PRECISIONS`, and make the best one this process's `fast_half_dtype`. Returns the
    seconds of those that work. If not even fp32 does, as when the GPU's memory is taken, nothing is chosen."""
    seconds: dict[str, float] = {}
    for name, half in TIMING_ROUNDS * list(PRECISIONS.items()):
        with contextlib.suppress(RuntimeError, TypeError):  # mps raises TypeError for a type that it lacks
            taken_s = product_seconds(device, half or torch.float32, TIMED_FEATURES)
            seconds[name] = min(taken_s, seconds.get(name, math.inf))
        release_cached_memory()
    if (best := "float32") in seconds:
        for name in seconds:
            best = name if MIN_SPEEDUP * seconds[name] <= seconds[best] else best
        if best == "float16" and "bfloat16" in seconds and has_bf16_tensor_cores(device):
            best = "bfloat16"  # these cards are equally fast in both, so the timing was disturbed
        set_fast_half_dtype(device, PRECISIONS[best])
    return seconds


def measure_flops(device: torch.device) -> float:
    """The speed of a device in its fastest type. Raises RuntimeError if it has no free memory."""
    seconds = product_seconds(device, fast_half_dtype(device) or torch.float32, TIMED_WIDTH)
    return 4 * TIMED_TOKENS * TIMED_WIDTH**2 / seconds


def repeat_check(device: torch.device, weights: str, home: Path) -> str:
    """The problem of a device that has passed its check before, if any. The stored verdicts are removed, so the next
    start also repeats the check of the run's own model. Raises DeviceFull."""
    for verdicts in ("devices", "precision"):
        shutil.rmtree(home / "cache" / verdicts, ignore_errors=True)
    avoided = faults_of(device)
    problem = check_device(device, weights=weights).problem
    # The peer has planned with these features, so it cannot do without them now.
    faults = (f"{feature}: {fault}" for feature, fault in faults_of(device).items() if feature not in avoided)
    return problem or next(faults, "")


def fastest_mode(run: RunConfig, device: torch.device, *, weights: str = "auto") -> MemoryMode:
    fastest = next(memory_modes(run, PeerConfig(weights=weights), device, round_bytes=0))
    return replace(fastest, retention=FULL_RETENTION)  # or its description would mention rounds


def training_step_on(run: RunConfig, device: torch.device, mode: MemoryMode) -> TrainingStep:
    """Builds the run's whole model on the device, as a peer in this mode trains it."""
    held = mode.build_model(run, device, with_states=False)
    mode.prepare_model(held.model, device)
    step = TrainingStep(held.stage, held.fragments, run, **mode.step_options(device))
    if run.model.source is not None and is_pretrained(run):
        precision = PrecisionCheck(run, dataclasses.replace(mode, home=None), device)
        precision.control(step.compute)
        precision.check_first_stage(held.stage, mode.base)
    return step


def _run_of(case: _Case) -> RunConfig:
    if case.offloads_layers:
        config = {**OFFLOADED_MODEL, "n_layer": 2}
    else:
        config = {**CHECK_MODEL, "num_hidden_layers": case.streamed_layers or 2}
    model = ModelConfig(config=config, lora=LoraConfig() if case.lora else None)
    train = TrainConfig(sequence_length=case.shape[1], batch_sequences=case.shape[0], ramp_steps=1)
    return RunConfig("check", model, DataConfig(stdlib=True), fragments=2 if case.offloads_layers else 1, train=train)


@functools.cache
def _on_cpu(case: _Case) -> _Outcome:
    return _outcome(case, torch.device("cpu"), MemoryMode())


def _outcome(case: _Case, device: torch.device, mode: MemoryMode) -> _Outcome:
    inner = training_step_on(_run_of(case), device, mode)
    model: Any = inner.stage.model
    tokens = torch.randint(model.config.vocab_size, case.shape, generator=torch.Generator().manual_seed(0))
    batch = Batch(tokens, None if case.texts is None else (case.texts,) * len(tokens))
    with torch.no_grad(), half_autocast(device, mode.autocast):
        logits = torch.empty(0) if case.offloads_layers else _decoded_logits(model, tokens[:, :8].to(device))
    gradients: dict[str, torch.Tensor] = {}

    def keep_and_step(complete: Collection[int]) -> None:
        for index in complete:
            for name, weight in inner.fragments[index].weights.items():
                if weight.grad is not None:
                    gradients[name] = weight.grad.to("cpu", torch.float32, copy=True)
        inner.fragments.step(CHECK_RATE, complete)

    _dirty_memory(device)
    before = inner.run(batch, keep_and_step).loss
    after = inner.run(batch, lambda complete: None).loss
    return _Outcome(logits, [gradients[name] for name in sorted(gradients)], before - after)


def _decoded_logits(model: Any, tokens: torch.Tensor) -> torch.Tensor:
    """The logits of one step of generation from a key-value cache. Rows after the first are padded on the left."""
    mask = torch.ones_like(tokens)
    mask[1:, :3] = 0
    model.eval()
    cache = model(input_ids=tokens[:, :-1], attention_mask=mask[:, :-1], use_cache=True).past_key_values
    logits: torch.Tensor = model(input_ids=tokens[:, -1:], attention_mask=mask, past_key_values=cache).logits
    model.train()
    return logits.to("cpu", torch.float32)


def _dirty_memory(device: torch.device) -> None:
    """Leave NaN in the allocator's cache. A kernel that reads past its operands finds only zeros in fresh memory."""
    blocks = []
    try:
        for size in sorted(2 * DIRTY_BYTES) if device.type != "cpu" else ():
            blocks.append(torch.full((size // 4,), math.nan, device=device))
    except RuntimeError as error:  # beside a loaded model, it takes what is left
        if not is_out_of_memory(error):
            raise


def choose_checked_device(
    config: PeerConfig, home: Path, emit: Callable[[Event], None]
) -> tuple[torch.device, str, PeerConfig]:
    """The device, the reason for it, and the config to train with. A GPU that fails the check in 16 bits is used in
    fp32. One that fails in fp32, or is full, falls back to the CPU, or raises ConfigError if `config` names it."""
    device, reason = choose_device(config.device, config.threads)
    if device.type == "cpu" or config.role != "trainer":
        return device, reason, config
    if config.on_busy_gpu == "pause" and (IS_WINDOWS or sensors.is_wsl()):
        emit(Warning("--on-busy-gpu has no effect on Windows or under WSL2, where nvidia-smi measures no programs"))
    try:
        return _checked_gpu(device, reason, config, home, emit)
    except DeviceFull as error:
        if config.device != "auto":
            raise
        emit(Warning(f"{error.what}: using the CPU. Close other programs that use the GPU, and start again"))
        return torch.device("cpu"), f"{device_name(device)} is full", config


def _checked_gpu(
    device: torch.device, reason: str, config: PeerConfig, home: Path, emit: Callable[[Event], None]
) -> tuple[torch.device, str, PeerConfig]:
    name = device_name(device)
    problem = _problem(device, "fp32", home)
    if not problem and config.weights != "fp32":
        problem = _problem(device, config.weights, home)
        if problem and config.weights == "auto":
            emit(Warning(f"{name} does not train correctly in 16 bits ({problem}): using fp32. {REPORT_DEVICE}"))
            set_fast_half_dtype(device, None)
            return device, reason, dataclasses.replace(config, weights="fp32")
    if not problem:
        with _needing_memory(device):
            check_varlen_attention(device)
        for feature, fault in faults_of(device).items():
            emit(Warning(f"{name} trains without {feature}, since {fault}. {REPORT_DEVICE}"))
        return device, reason, config
    if config.device != "auto":
        raise ConfigError(
            f"{name} does not train correctly",
            why=problem,
            do=f"use --device cpu, or update the driver and torch. {REPORT_DEVICE}",
        )
    emit(Warning(f"{name} does not train correctly ({problem}): using the CPU. {REPORT_DEVICE}"))
    return torch.device("cpu"), f"{name} has failed its check", config


def check_for_forecast(config: PeerConfig) -> tuple[torch.device, str, PeerConfig]:
    """Choose a device as `choose_checked_device` does, for timing a run before it exists. Nothing is stored, and
    warnings join the reason."""
    warnings: list[Any] = []
    if config.device == "all":
        config = dataclasses.replace(config, device="cuda")
    with tempfile.TemporaryDirectory() as home:
        device, reason, config = choose_checked_device(config, Path(home), warnings.append)
    return device, "; ".join([reason, *(warning.text for warning in warnings)]), config


def _problem(device: torch.device, weights: str, home: Path) -> str:
    """Unless `weights` is fp32, this also sets the device's 16-bit type."""
    drivers = [platform.platform(), *sensors.query_gpus("driver_version")]  # all but NVIDIA's come with the system
    setup = [device_name(device), weights, torch.__version__, VERSION, CHECK_CASES, *drivers]
    passed = home / "cache" / "devices" / hashlib.sha256(repr(setup).encode()).hexdigest()[:16]
    with contextlib.suppress(OSError, ValueError, KeyError):
        set_fast_half_dtype(device, PRECISIONS[passed.read_text()])
        return ""
    if crash := rehearse_on_rocm(f"import {__name__} as m; m._measure_and_check(torch.{device!r}, {weights!r})"):
        return crash
    is_measured, problem = _measure_and_check(device, weights)
    half = fast_half_dtype(device)
    if is_measured and not problem and not faults_of(device):
        with contextlib.suppress(OSError):  # then the next start checks again
            home.mkdir(0o700, parents=True, exist_ok=True)
            passed.parent.mkdir(parents=True, exist_ok=True)
            passed.write_text(next(name for name, dtype in PRECISIONS.items() if dtype == half))
    return problem


def _measure_and_check(device: torch.device, weights: str) -> tuple[bool, str]:
    """Whether a precision could be chosen, and the device's problem in it."""
    if weights == "fp32":
        set_fast_half_dtype(device, None)
    is_measured = weights == "fp32" or "float32" in measure_precision(device)
    is_checked = weights == "auto" and fast_half_dtype(device) is None  # fp32 is always checked first
    problem = "" if is_checked else check_device(device, weights=weights).problem
    release_cached_memory()  # the plan looks at what is free
    return is_measured, problem
