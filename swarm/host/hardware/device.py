"""Chooses the training device and measures free memory. The memory that a run needs is estimated in memory.py.

Only devices that torch can use are considered. Each choice comes with a reason, which matters if a GPU is not used.
"""

import functools
import os
import signal
import subprocess
import sys
import warnings
from pathlib import Path

import torch

from swarm.errors import ConfigError, one_line
from swarm.host.hardware.container import available_bytes as available_bytes
from swarm.host.hardware.sensors import query_gpus
from swarm.host.own_process import own_process

OUT_OF_MEMORY_WORDS = (
    "DefaultCPUAllocator: not enough memory",
    "out of memory",
    "_ALLOC_FAILED",
    "can't allocate memory",
    "Invalid buffer size",
)
GPU_RESERVE = 0.05
"""The share of a GPU's free memory that no plan uses, for the fragmentation of torch's allocator"""
DRIVER_BYTES = 100_000_000
"""The memory that CUDA may still take outside of torch's allocator, for kernels that it loads on first use"""
BUILD_NAMES = {"cuda": "CUDA", "xpu": "XPU"}
"""The ROCm builds of torch also call their devices `cuda`"""
METAL_LOW_WATERMARK = "0.8"
"""The share of Metal's recommended memory from which torch frees cached buffers. Its default of 1.4 is above the limit
that `limit_device_memory` sets"""
REHEARSAL_TIMEOUT_S = 600.0


def choose_device(name: str, threads: int) -> tuple[torch.device, str]:
    """The device for `name` (auto | cpu | cuda[:N] | xpu[:N] | mps), and the reason for it. Turns TF32 off, and sets
    torch's CPU threads if `threads` > 0. Raises ConfigError if torch cannot use the device; "auto" never fails."""
    use_exact_fp32()
    if threads > 0:
        torch.set_num_threads(threads)
    if name.partition(":")[0] == "cpu":
        return torch.device("cpu"), f"{_cpu()} (--device {name})"
    gpu = (_accelerator() or "cuda") if name == "auto" else name
    problem, do = _mps_problem() if gpu == "mps" else _gpu_problem(gpu)
    if not problem:
        reason = "the fastest available device" if name == "auto" else f"--device {name}"
        return torch.device(gpu), f"{device_name(torch.device(gpu))} ({reason})"
    if name != "auto":
        raise ConfigError(f"--device {name} cannot be used", why=problem, do=do)
    return torch.device("cpu"), f"{_cpu()} ({problem})"


def use_exact_fp32() -> None:
    """Make this process multiply fp32 values with all their bits. NVIDIA's containers turn TF32 on through the
    environment, and cuDNN uses it by default. It has 10 bits, which is too few for Pythia's attention."""
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = False


def has_own_memory(device: torch.device) -> bool:
    """Whether the device is a GPU whose memory is planned separately from main memory. Apple's shares it."""
    return device.type in BUILD_NAMES


def is_single_threaded(device: torch.device) -> bool:
    """Whether only the training thread may use the device. Metal aborts or hangs when two threads launch kernels or
    copies (https://github.com/pytorch/pytorch/issues/197805)."""
    return device.type == "mps"


def copies_async(device: torch.device | str) -> bool:
    """The value of `non_blocking` for copying a temporary tensor to the device. Metal may read the tensor after it was
    freed (https://github.com/pytorch/pytorch/issues/189690)."""
    return torch.device(device).type != "mps"


@functools.cache
def rehearse_on_rocm(code: str) -> str:
    """Try code that may crash on ROCm. On a card that it does not support, ROCm ends the process instead of raising an
    error. So with that build of torch, this runs `code` in a child process, and returns how it crashed. Otherwise it
    returns ""."""
    if not torch.version.hip:
        return ""
    folders = [str(folder) for folder in sys.path if Path(folder).absolute() != Path.cwd()]
    rehearsal = own_process("-c", f"import sys; sys.path[:] = {folders!r}; import torch; {code}")
    try:
        status = subprocess.run(**rehearsal, capture_output=True, timeout=REHEARSAL_TIMEOUT_S).returncode
    except subprocess.TimeoutExpired:
        return "ROCm hangs, and may not support this card"
    return f"ROCm crashes ({signal.strsignal(-status)}), and may not support this card" if status < 0 else ""


def is_out_of_memory(error: BaseException) -> bool:
    """Whether a device has run out of memory. Only CUDA's caching allocator raises torch.OutOfMemoryError; mps, the
    CPU, cuBLAS and the CUDA runtime raise a plain RuntimeError."""
    return isinstance(error, torch.OutOfMemoryError) or (
        isinstance(error, RuntimeError) and any(words in str(error) for words in OUT_OF_MEMORY_WORDS)
    )


def release_cached_memory() -> None:
    """Return the memory that torch keeps for reuse to the device."""
    if torch.accelerator.is_available():
        torch.get_device_module().empty_cache()


def total_gpu_bytes() -> int:
    """The memory of the first GPU; 0 if there is none, or if it has no memory of its own."""
    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None or not has_own_memory(device):
        return 0
    return int(torch.get_device_module(device).get_device_properties(0).total_memory)


def free_device_bytes(device: torch.device, max_bytes: int | None) -> int:
    """Bytes of GPU memory that this process may use: the free memory, up to `max_bytes`. Apple's GPU uses main memory,
    up to a size that Metal recommends."""
    free = _memory_info(device)[0] if has_own_memory(device) else torch.mps.recommended_max_memory()
    return min(free, max_bytes or free)


def limit_device_memory(device: torch.device, max_bytes: int | None) -> None:
    """Make torch raise an error beyond the free memory of a GPU, or beyond `max_bytes`. Otherwise the driver under
    WSL2 and Metal spill into main memory or swap, and training only becomes many times slower."""
    if device.type == "mps":
        torch.mps.set_per_process_memory_fraction(
            free_device_bytes(device, max_bytes) / torch.mps.recommended_max_memory()
        )
    elif has_own_memory(device):
        free, total = _memory_info(device)
        reserved = torch.accelerator.memory_reserved(device.index)
        allowed = min(reserved + max(free - DRIVER_BYTES, free // 2), max_bytes or total, total)
        torch.get_device_module(device).set_per_process_memory_fraction(allowed / total, device.index)


def _memory_info(device: torch.device) -> tuple[int, int]:
    """(free, total) bytes of a GPU."""
    try:
        return torch.accelerator.get_memory_info(device.index)
    except RuntimeError:
        if device.type != "xpu":
            raise
    # Intel's integrated GPUs use main memory and do not report what is free, so they get half of that
    total = int(torch.xpu.get_device_properties(device).total_memory)
    return min(total, available_bytes() // 2), total


def _accelerator() -> str:
    """The type of GPU that torch was built for, whether or not there is one; "" for a CPU build."""
    built = torch.accelerator.current_accelerator()
    return "" if built is None else built.type


def _cpu() -> str:
    threads = torch.get_num_threads()
    return f"{threads} thread{'' if threads == 1 else 's'}"


def device_name(device: torch.device) -> str:
    """The product name of a GPU."""
    if device.type == "cpu":
        return "CPU"
    return str(torch.get_device_module(device).get_device_name(device)) if has_own_memory(device) else "Apple GPU"


def _gpu_problem(name: str) -> tuple[str, str]:
    """Tries the GPU `name`. Returns why torch cannot use it and what to do, or ("", "") if it works."""
    kind, _, number = name.partition(":")
    if kind != _accelerator():
        do = "use --device auto, or install the build of torch for this GPU (docs/hardware.md)"
        problem = f"torch {torch.__version__} was built without {BUILD_NAMES.get(kind, kind)}"
        card = _nvidia_card() if kind == "cuda" else ""
        return f"{card} is not used: {problem}. See docs/hardware.md" if card else problem, do
    with warnings.catch_warnings(record=True) as caught:  # torch gives its reason, such as an old driver, only here
        warnings.simplefilter("always")
        is_available = torch.accelerator.is_available()
    if not is_available:
        build = "ROCm" if torch.version.hip else BUILD_NAMES.get(kind, kind)
        do = "use --device auto, or check the driver" + (" with nvidia-smi" if build == "CUDA" else "")
        if build == "CUDA" and (card := _nvidia_card()):
            reason = str(caught[0].message).split(". ")[0] if caught else "it finds no CUDA device"
            return f"{card} is not used by torch for CUDA {torch.version.cuda}: {reason}. See docs/hardware.md", do
        return f"torch finds no {build} device", do
    count = torch.accelerator.device_count()
    index = int(number or 0)
    if index >= count:
        return f"the available devices are {kind}:0 to {kind}:{count - 1}", "use one of these, or --device auto"
    if crash := rehearse_on_rocm(f"x = torch.ones(8, 8, device='{kind}:{index}'); (x @ x).sum().item()"):
        return crash, "use --device cpu"
    try:
        torch.ones(1, device=f"{kind}:{index}").add_(1).item()
    except RuntimeError as error:  # a card that is too old for this build of torch, or that another program uses
        return f"torch cannot compute on it: {one_line(error)}", "use --device auto or another card"
    return "", ""


def _nvidia_card() -> str:
    """Name and driver of the first GPU that nvidia-smi lists, or ""."""
    cards = query_gpus("name,driver_version")
    return cards[0].replace(", ", " with driver ") if cards else ""


def _mps_problem() -> tuple[str, str]:
    if not torch.backends.mps.is_available():
        return "torch finds no Apple GPU", "use --device auto"
    if "PYTORCH_MPS_HIGH_WATERMARK_RATIO" not in os.environ:  # torch reads both at its first allocation
        os.environ.setdefault("PYTORCH_MPS_LOW_WATERMARK_RATIO", METAL_LOW_WATERMARK)
    return "", ""
