"""`swarm doctor --benchmark`: checks a device against the CPU, and times a peer's inner step beside a plain loop.

The model is a Llama with random weights, so nothing is downloaded. Both loops train all of its weights, on the same
tokens and in the same precision.
"""

import gc
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.errors import one_line
from swarm.host.hardware.device import has_own_memory, is_out_of_memory, release_cached_memory
from swarm.host.hardware.device_faults import faults_of
from swarm.model.architecture import architecture
from swarm.model.compute.autocast import fast_half_dtype
from swarm.train.checks.device_check import check_device, fastest_mode, measure_precision, training_step_on
from swarm.units import format_bytes, format_count

BENCHMARK_SHAPES = {"cpu": (4, 512, 8192, 1, 256), "gpu": (8, 1024, 16384, 2, 1024)}
"""The layers, width, vocabulary, sequences, and tokens of a sequence"""
TIMED_S, WARM_UP_STEPS = 15.0, 2
BENCHMARK_RATE = 1e-4

TrainingStep = Callable[[torch.Tensor], object]
"""Takes one optimizer step on these token ids, which are in main memory"""


def benchmark_device(device: torch.device) -> Iterator[tuple[str, str]]:
    """(name, finding), each as soon as it is known."""
    if device.type != "cpu":
        seconds = measure_precision(device)
        yield "products", ", ".join(f"{1000 * one:.3g} ms in {name}" for name, one in seconds.items()) or "all fail"
    check = check_device(device)
    agrees = f"a step agrees with fp32 on the CPU; its gradient differs by {check.gradient_error:.2%}"
    yield "correct", f"NO: {check.problem}" if check.problem else f"yes: {agrees}"
    for feature, problem in faults_of(device).items():
        yield "avoided", f"{feature}: {problem}"
    run = _run_of(*BENCHMARK_SHAPES["cpu" if device.type == "cpu" else "gpu"])
    config = architecture(run)
    train = run.train
    shape = f"Llama with {config.num_hidden_layers} layers of width {config.hidden_size}"
    tokens = torch.randint(config.vocab_size, (train.batch_sequences, train.sequence_length))
    yield "model", f"{shape}, {len(tokens)} x {train.sequence_length} tokens; {fastest_mode(run, device).description}"
    auto: Any = AutoModelForCausalLM
    loops = {
        "swarm step": lambda: peer_step(run, device),
        "plain loop": lambda: plain_step(auto.from_config(config, dtype=torch.float32).to(device)),
    }
    for name, make_step in loops.items():
        try:
            finding = _timed(make_step, tokens, device)
        except Exception as error:  # the report is most useful when something fails
            finding = "out of memory" if is_out_of_memory(error) else f"fails: {one_line(error)}"
        gc.collect()
        release_cached_memory()
        yield name, finding


def peer_step(run: RunConfig, device: torch.device) -> TrainingStep:
    inner = training_step_on(run, device, fastest_mode(run, device))
    return lambda tokens: (inner.forward_backward(Batch(tokens)), inner.step(BENCHMARK_RATE))


def plain_step(model: Any) -> TrainingStep:
    """The usual loop around a model of transformers or PEFT: autocast, clipping and fused AdamW. It reads no loss."""
    device = model.device
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    dtype = fast_half_dtype(device)
    optimizer = torch.optim.AdamW(trained, lr=BENCHMARK_RATE, fused=True)
    scaler = torch.GradScaler(device.type, enabled=dtype == torch.float16)
    model.train()

    def step(tokens: torch.Tensor) -> None:
        ids = tokens.to(device, non_blocking=True)
        with torch.autocast(device.type if dtype else "cpu", dtype, enabled=dtype is not None):
            loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(trained, 1.0, foreach=device.type != "mps")
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    return step


def _run_of(layers: int, width: int, vocabulary: int, sequences: int, length: int) -> RunConfig:
    config = {
        "model_type": "llama",
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": 3 * width,
        "num_attention_heads": width // 64,
        "vocab_size": vocabulary,
    }
    train = TrainConfig(sequence_length=length, batch_sequences=sequences)
    return RunConfig("benchmark", ModelConfig(config=config), DataConfig(stdlib=True), fragments=1, train=train)


def _timed(make_step: Callable[[], TrainingStep], tokens: torch.Tensor, device: torch.device) -> str:
    if has_peak := has_own_memory(device):
        torch.accelerator.reset_peak_memory_stats(device.index)
    step = make_step()
    seconds = list[float]()
    while len(seconds) <= WARM_UP_STEPS or sum(seconds) < TIMED_S:
        began = time.monotonic()
        step(tokens)
        torch.get_device_module(device).synchronize()
        seconds.append(time.monotonic() - began)
    timed = seconds[WARM_UP_STEPS:]
    peak = f", at most {format_bytes(torch.accelerator.max_memory_allocated(device.index))}" if has_peak else ""
    return f"{format_count(tokens.numel() / statistics.median(timed))} tokens/s (median of {len(timed)} steps){peak}"
