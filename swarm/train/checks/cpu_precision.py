"""Chooses the precision in which a CPU trains, by timing a small model that resembles the run's.

Products in bfloat16 are several times as fast with AMX or AVX-512 bf16, but casts and attention can use up that gain.
"""

import functools
import logging
import math
import timeit
from dataclasses import replace
from typing import NamedTuple

import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.host.system import thread_seconds
from swarm.model.architecture import architecture
from swarm.model.base.cpu_panels import has_panel_kernel
from swarm.model.chunked_loss import LARGE_VOCABULARY
from swarm.model.compute.autocast import set_fast_half_dtype
from swarm.model.compute.comparison import HALF_TOLERANCE
from swarm.model.compute.cpu_attention import set_fp32_attention
from swarm.train.checks.device_check import MIN_SPEEDUP, fastest_mode, training_step_on
from swarm.train.held_model import CPU
from swarm.train.memory.memory_modes import cpu_bf16_slowdown

SMALLEST_WIDTH = 256
"""A narrower model spends too little of its time in products to repay the timing"""
MAX_TIMED_WIDTH = 512
"""Limits the time and the memory. Wider models gain more from bfloat16"""
TIMED_TOKENS = 512
HEAD_SIZE = 64

log = logging.getLogger(__name__)


class CpuPrecision(NamedTuple):
    half: torch.dtype | None
    has_fp32_attention: bool = False

    def apply(self) -> None:
        set_fast_half_dtype(CPU, self.half)
        set_fp32_attention(self.has_fp32_attention)


FP32 = CpuPrecision(None)
BF16 = CpuPrecision(torch.bfloat16)
MIXED = CpuPrecision(torch.bfloat16, has_fp32_attention=True)


class _TimedStep(NamedTuple):
    seconds: float
    gradient: torch.Tensor


def fastest_cpu_precision(run: RunConfig, weights: str) -> CpuPrecision:
    """Find the fastest precision for this run on the CPU. `weights` is as in `PeerConfig`. The timing changes this
    process's precision, so `apply` the result."""
    lora = run.model.lora
    if weights == "fp32" or run.averaging.method.is_exact or (lora is not None and lora.base == "fp32"):
        return FP32
    width = architecture(run).get_text_config().hidden_size
    if width < SMALLEST_WIDTH or MIN_SPEEDUP * cpu_bf16_slowdown() > 1:
        return FP32
    heads = min(width, MAX_TIMED_WIDTH) // HEAD_SIZE
    return _fastest(heads, min(run.train.sequence_length, TIMED_TOKENS), lora.base if lora else None)


@functools.cache
def _fastest(heads: int, length: int, base: str | None) -> CpuPrecision:
    config = {
        "model_type": "llama",
        "num_hidden_layers": 1,
        "num_attention_heads": heads,
        "hidden_size": heads * HEAD_SIZE,
        "intermediate_size": 3 * heads * HEAD_SIZE,
        "vocab_size": LARGE_VOCABULARY,
    }
    model = ModelConfig(config=config, lora=LoraConfig(base=base) if base else None)
    train = TrainConfig(sequence_length=length, batch_sequences=TIMED_TOKENS // length)
    run = RunConfig("timing", model, DataConfig(stdlib=True), fragments=1, train=train)
    exact = _try(run, FP32)
    seconds = {FP32: exact.seconds / MIN_SPEEDUP}
    for precision in (BF16, MIXED):
        try:
            trial = _try(run, precision)
        except RuntimeError:
            log.info("this CPU cannot train in %s", precision, exc_info=True)
            continue
        is_right = (trial.gradient - exact.gradient).norm() <= HALF_TOLERANCE * exact.gradient.norm()
        seconds[precision] = trial.seconds if is_right else math.inf
    return min(seconds, key=seconds.__getitem__)


def _try(run: RunConfig, precision: CpuPrecision) -> _TimedStep:
    precision.apply()
    mode = fastest_mode(run, CPU)
    if mode.adapters and not mode.uses_bf16:
        mode = replace(mode, has_panels=has_panel_kernel())
    inner = training_step_on(run, CPU, mode)
    shape = run.train.batch_sequences, run.train.sequence_length
    batch = Batch(torch.randint(LARGE_VOCABULARY, shape, generator=torch.Generator().manual_seed(0)))
    seconds = timeit.repeat(lambda: inner.forward_backward(batch), timer=thread_seconds, repeat=3, number=1)
    gradients = [one.grad.flatten() for one in inner.parameters.values() if one.grad is not None]
    return _TimedStep(min(seconds), torch.cat(gradients))
