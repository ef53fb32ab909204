"""Compute speed and power draw of common GPUs, for plans.

Peak rates are from data sheets; utilization and watts are assumptions, which options of `swarm plan` replace. The bf16
rates are dense, on tensor cores, accumulated in fp32. For GeForce cards of the 30 and 40 series that is twice the fp32
rate (NVIDIA's white papers of GA102 and AD102). Peers of exact runs compute at the fp32 rate.
"""

import math
from dataclasses import dataclass, replace

from swarm.errors import ConfigError

UTILIZATION = 0.3
"""Assumed model FLOPs utilization (MFU) in training. INTELLECT-1 reached 0.36 to 0.41 on H100 (arXiv
2412.01152); code that is not tuned for one card reaches less."""
BEST_UTILIZATION = 0.7
"""What a wide model may reach. Counting the kernels of GPT-J's step gives 28 to 33 s on an RTX 3090, against 77 s at
`UTILIZATION`"""
LAUNCH_S = 20e-6
"""Assumed time that Python and the driver take for each kernel launch"""
REST_WATTS = 100.0
"""Assumed power draw of a machine apart from its GPU"""
GIB = 2**30


@dataclass(frozen=True)
class HardwareSpec:
    """Peak rates in FLOP/s, and the watts that the whole machine draws while it trains."""

    name: str
    bf16_flops: float
    fp32_flops: float
    watts: float
    gpu_bytes: int = 0
    """0: no GPU"""
    utilization: float = UTILIZATION
    launch_s: float = 0.0
    """0 if the rates include the cost of launches"""

    def flop_per_s(self, *, halved: bool) -> float:
        """The FLOP/s reached in training. `halved`: with matrix products in bfloat16."""
        return self.utilization * (self.bf16_flops if halved else self.fp32_flops)

    @property
    def at_best(self) -> HardwareSpec | None:
        """The upper end of the range of a GPU whose speed is assumed; None if its speed was given."""
        return replace(self, utilization=BEST_UTILIZATION) if self.utilization == UTILIZATION else None

    def tokens_per_s(self, *, flop: float, launches: float, halved: bool) -> float:
        """The speed of training. `flop`, `launches`: per token. The host launches kernels while the GPU computes, so
        the slower one counts."""
        return 1 / max(flop / self.flop_per_s(halved=halved), launches * self.launch_s)


def _gpu(name: str, gib: int, bf16_tflops: float, fp32_tflops: float, watts: float) -> HardwareSpec:
    return HardwareSpec(name, bf16_tflops * 1e12, fp32_tflops * 1e12, watts + REST_WATTS, gib * GIB, launch_s=LAUNCH_S)


KNOWN_GPUS = {gpu.name: gpu for gpu in (
    _gpu("rtx-3060-laptop", 6, 21.8, 10.9, 115),
    _gpu("rtx-4060", 8, 30.2, 15.1, 115),
    _gpu("rtx-3060", 12, 25.5, 12.7, 170),
    _gpu("rtx-4070", 12, 58.3, 29.1, 200),
    _gpu("rtx-4080", 16, 97.5, 48.7, 320),
    _gpu("rtx-3090", 24, 71.2, 35.6, 350),
    _gpu("rtx-4090", 24, 165.2, 82.6, 450),
    _gpu("a100", 80, 312.0, 19.5, 400),
    _gpu("h100", 80, 989.4, 66.9, 700),
)}  # fmt: skip
PLAIN_CPU = HardwareSpec("cpu", 0.22e12, 0.22e12, REST_WATTS, utilization=1.0)
"""Four cores at 55 GFLOP/s each, measured with a thread that trains peers/runs/bench.yaml at 8,500 tokens/s."""


def hardware_spec(
    gpu: str | None,
    *,
    gpu_bytes: int,
    flops: float | None = None,
    utilization: float = UTILIZATION,
    watts: float | None = None,
) -> HardwareSpec:
    """The GPU called `gpu`, or else the smallest known one with at least `gpu_bytes` of memory; the other arguments
    override its figures. `flops`: the FLOP/s reached in training, in any precision. Raises ConfigError."""
    if flops is not None and not 0 < flops < math.inf:
        raise ConfigError("--flops must be over 0", why=f"got {flops:g}", do="write 20T for 20 TFLOP/s, for example")
    if not 0 < utilization <= 1:
        raise ConfigError("--utilisation must be over 0 and at most 1", why=f"got {utilization:g}")
    if watts is not None and not 0 <= watts < math.inf:
        raise ConfigError("--watts must not be negative", why=f"got {watts:g}")
    if gpu is not None and gpu not in KNOWN_GPUS:
        do = f"name one of: {', '.join(KNOWN_GPUS)}; or give its speed: --flops 20T --watts 300"
        raise ConfigError(f"unknown GPU {gpu!r}", do=do)
    found = KNOWN_GPUS[gpu] if gpu else _smallest(gpu_bytes)
    if flops is not None:
        name = gpu or ("a GPU" if gpu_bytes else "cpu")
        found = replace(found, name=name, bf16_flops=flops, fp32_flops=flops, utilization=1.0, launch_s=0.0)
    elif found is not PLAIN_CPU:
        found = replace(found, utilization=utilization)
    return found if watts is None else replace(found, watts=watts)


def similar_gpu(gpu_bytes: int) -> HardwareSpec:
    """The known GPU whose memory is closest to this."""
    return min(KNOWN_GPUS.values(), key=lambda gpu: abs(gpu.gpu_bytes - gpu_bytes))


def _smallest(gpu_bytes: int) -> HardwareSpec:
    if not gpu_bytes:
        return PLAIN_CPU
    large_enough = [gpu for gpu in KNOWN_GPUS.values() if gpu.gpu_bytes >= gpu_bytes]
    if not large_enough:
        do = "give its speed: --flops 20T --watts 300"
        raise ConfigError(f"no known GPU has {gpu_bytes / 1e9:.3g} GB", do=do)
    return large_enough[0]
