"""Functions that run through `torch.compile` while a switch is on. compile_trials.py decides when it is.

The switch belongs to the process and not to a thread, because a GPU recomputes blocks on a thread of autograd.
"""

import contextlib
import functools
import importlib.util
import os
import re
import shutil
import sysconfig
import threading
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from swarm.host.system import IS_WINDOWS

CACHE_IN_HOME = Path("cache", "compiled")
MAX_SHAPES = 32
"""Of one function. With torch's own limit, Muon's stacks of some models would stay in eager mode"""

_switch = threading.Event()


def is_enabled() -> bool:
    return _switch.is_set()


@contextlib.contextmanager
def enabled(is_on: bool = True) -> Iterator[None]:
    if not is_on or is_enabled():
        yield
        return
    _switch.set()
    try:
        yield
    finally:
        _switch.clear()


def if_enabled[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    return _compile_once(function) if is_enabled() else function


def set_cache(folder: Path) -> None:
    """Keep all code that this process compiles in a folder. torch's own is temporary, so a reboot may empty it."""
    from torch._inductor import codecache

    if re.search(r"[\s'\"]", str(folder)):  # torch does not quote paths in the compiler's command
        return
    os.environ.update(TORCHINDUCTOR_CACHE_DIR=str(folder), TRITON_CACHE_DIR=str(folder / "triton"))
    # Precompiled headers shorten each compilation. They take 150 MB, and no setting moves them.
    vars(codecache).update(_HEADER_DIR=str(folder / "headers"), _HEADER_LOCK_DIR=str(folder / "headers" / "locks"))


def clear_cache(folder: Path) -> None:
    """Forget all compiled code, in the folder and in this process."""
    from torch._inductor import codecache, utils

    torch.compiler.reset()
    utils.clear_caches()
    codecache._precompile_header.cache_clear()
    shutil.rmtree(folder, ignore_errors=True)


def missing_tool(device: torch.device) -> str:
    """What must be installed before code can be compiled for this device, or ""."""
    if device.type == "mps":
        return ""
    if device.type != "cpu" and importlib.util.find_spec("triton") is None:
        return "the package triton-windows" if IS_WINDOWS else "the package triton"
    if not Path(sysconfig.get_path("include"), "Python.h").is_file():
        return "Python's headers (python3-dev on Debian and Ubuntu)"
    has_own_compiler = IS_WINDOWS and device.type != "cpu"
    compilers = [os.environ.get("CXX", "g++"), "clang++", "cl", *(["gcc"] if device.type != "cpu" else [])]
    return "" if has_own_compiler or any(map(shutil.which, compilers)) else "a C++ compiler (g++ on Debian and Ubuntu)"


def compile_static[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Compile a function with `torch.compile`, for each shape by itself."""
    warnings.filterwarnings("ignore", "Dynamo detected a call to a `functools.lru_cache`")  # NF4's constant table
    warnings.filterwarnings("ignore", "TensorFloat32 tensor cores")
    options: dict[str, Any] = {
        "compile_threads": 1,  # otherwise torch starts a process per core
        "fallback_random": True,  # dropout draws the numbers of eager mode, so that results can be compared
    }
    return torch.compile(function, dynamic=False, options=options, recompile_limit=MAX_SHAPES)  # type: ignore[call-overload, no-any-return]


_compile_once = functools.cache(compile_static)
