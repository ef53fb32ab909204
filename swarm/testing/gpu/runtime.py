"""`torch.accelerator` and the module of the stand-in device. Kernels run at once, so streams only count waits."""

import atexit
import contextlib
import functools
import json
from types import SimpleNamespace
from typing import Any

import torch

from swarm.host.hardware import device_timing
from swarm.host.libraries.bitsandbytes_import import import_bitsandbytes
from swarm.testing.gpu import graphs, kernels
from swarm.testing.gpu.launch import StandIn
from swarm.testing.gpu.meter import meter

NAME = "Stand-in GPU"
MEMORY_BUS = {"memory_clock_rate": 9_751_000, "memory_bus_width": 384, "is_integrated": False}
"""Those of an RTX 3090. transformers chooses the kernel for experts by them"""
BITSANDBYTES_OPERATORS = ("quantize_blockwise", "dequantize_blockwise", "quantize_4bit", "dequantize_4bit", "gemm_4bit")

_CpuGenerator = torch.Generator


class _Stream:
    """Also stands in for an event."""

    device = None

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def synchronize(self) -> None:
        meter.count_wait()

    wait_stream = wait_event = record = wait = __init__


class _Generator(torch.Generator):
    """A generator of the CPU that reports the device that it was made for."""

    def __new__(cls, device: Any = "cpu") -> Any:
        return _CpuGenerator.__new__(cls)

    def __init__(self, device: Any = "cpu") -> None:
        self._device = torch.device(device)

    @property
    def device(self) -> torch.device:  # type: ignore[override]
        return self._device


def install(settings: StandIn) -> None:
    """Install the stand-in device. It is called once, directly after torch is imported."""
    meter.kind = settings.kind
    meter.capability = settings.capability
    meter.total_bytes = settings.memory_bytes
    kernels.register_aten()
    if settings.kind != "mps":
        with contextlib.suppress(ImportError):
            import_bitsandbytes()  # while it sees no GPU, so that it loads its library for the CPU
            kernels.register_custom("bitsandbytes", BITSANDBYTES_OPERATORS)
        _install_card()
    else:
        _install_mps()
    _patch(torch, Generator=_Generator)
    _patch(torch.version, cuda="13.0" if settings.kind == "cuda" else None)
    _patch(device_timing, product_seconds=_product_seconds)
    _patch(torch._C, _get_accelerator=lambda: torch.device(settings.kind))
    _patch(
        torch.accelerator,
        current_accelerator=lambda check_available=False: torch.device(settings.kind),
        is_available=lambda: True,
        device_count=lambda: 1,
    )
    _patch(
        getattr(torch, settings.kind),
        empty_cache=lambda: None,
        synchronize=lambda device=None: meter.count_wait(),
        get_rng_state=lambda device=None: torch.get_rng_state(),
        manual_seed=lambda seed: None,
        set_rng_state=lambda state, device=None: torch.set_rng_state(state),
        set_per_process_memory_fraction=lambda fraction, device=None: setattr(meter, "fraction", fraction),
    )
    if settings.report:
        atexit.register(_report, settings.report)


def _product_seconds(device: torch.device, dtype: torch.dtype, features: int) -> float:
    """The stand-in has no speed of its own, so it reports the order of types that its capability implies."""
    first_capability = {torch.bfloat16: 8, torch.float16: 7}.get(dtype)
    return 1.0 if first_capability is None else 0.25 if meter.capability >= first_capability else 2.0


def _install_card() -> None:
    def properties(device: Any = None) -> SimpleNamespace:
        return SimpleNamespace(name=NAME, major=meter.capability, minor=5, total_memory=meter.total_bytes, **MEMORY_BUS)

    def memory_info(device: Any = None) -> tuple[int, int]:
        return meter.total_bytes - meter.allocated_bytes, meter.total_bytes

    module = getattr(torch, meter.kind)
    _patch(torch.Tensor, record_stream=lambda self, stream: None)
    if meter.kind == "cuda":
        _patch(torch.backends.cuda, is_flash_attention_available=lambda: True)
        _patch(torch._C, _cuda_getCurrentRawStream=lambda index: 0)
        _patch(module, CUDAGraph=graphs.CudaGraph, graph=graphs.capture, graph_pool_handle=graphs.Pool)
    _patch(
        module,
        _lazy_init=lambda: None,
        is_available=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        set_device=lambda device: None,
        get_device_name=lambda device=None: NAME,
        get_device_capability=lambda device=None: (meter.capability, 5),
        get_device_properties=properties,
        is_bf16_supported=lambda including_emulation=True: including_emulation or meter.capability >= 8,
        mem_get_info=memory_info,
        Stream=_Stream,
        Event=_Stream,
        current_stream=_Stream,
        stream=contextlib.nullcontext,
        device=contextlib.nullcontext,
        is_current_stream_capturing=lambda: bool(graphs.capturing),
    )
    _patch(torch.accelerator, get_memory_info=memory_info)
    for target in (module, torch.accelerator):
        _patch(
            target,
            memory_allocated=lambda device=None: meter.allocated_bytes,
            memory_reserved=lambda device=None: meter.allocated_bytes,
            max_memory_allocated=lambda device=None: meter.overall.peak_bytes,
            reset_peak_memory_stats=lambda device=None: setattr(meter.overall, "peak_bytes", meter.allocated_bytes),
        )


def _install_mps() -> None:
    # The compiler looks for the function inside the cache of `is_available`.
    _patch(torch.backends.mps, is_available=functools.cache(lambda: True), is_built=lambda: True)
    _patch(torch.backends.mps, is_macos_or_newer=lambda major, minor: True)
    _patch(
        torch.mps,
        recommended_max_memory=lambda: meter.total_bytes,
        current_allocated_memory=lambda: meter.allocated_bytes,
        driver_allocated_memory=lambda: meter.allocated_bytes,
    )


def _patch(target: Any, **values: Any) -> None:
    for name, value in values.items():
        setattr(target, name, value)


def _report(file: str) -> None:
    with open(file, "a") as lines:
        print(json.dumps(vars(meter.overall)), file=lines)
