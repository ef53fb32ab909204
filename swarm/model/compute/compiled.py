"""Functions that run through `torch.compile` while a switch is on. train/optim/compile_trials.py decides when it is.

The switch belongs to the process and not to a thread, because a GPU recomputes blocks on a thread of autograd.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import ParamSpec, TypeVar

import torch

P = ParamSpec("P")
T = TypeVar("T")

CACHE_IN_HOME = Path("cache", "compiled")
MAX_SHAPES = 32
"""Of one function. With torch's own limit, Muon's stacks of some models would stay in eager mode"""

_switch = threading.Event()


def is_enabled() -> bool:
    return _switch.is_set()


@contextlib.contextmanager
def enabled(is_on: bool = True) -> Iterator[None]:
    if not is_on:
        yield
        return
    _switch.set()
    try:
        yield
    finally:
        _switch.clear()


def if_enabled(function: Callable[P, T]) -> Callable[P, T]:
    return _compile_once(function) if is_enabled() else function


def set_cache(folder: Path) -> None:
    """Keep all code that this process compiles in a folder. torch's own is temporary, so a reboot may empty it."""
    os.environ.update(TORCHINDUCTOR_CACHE_DIR=str(folder), TRITON_CACHE_DIR=str(folder / "triton"))


def compile_static(function: Callable[P, T]) -> Callable[P, T]:
    """`torch.compile` for each shape by itself."""
    from torch._inductor import list_options

    warnings.filterwarnings("ignore", "Dynamo detected a call to a `functools.lru_cache`")  # NF4's constant table
    warnings.filterwarnings("ignore", "TensorFloat32 tensor cores")
    torch._dynamo.config.recompile_limit = MAX_SHAPES
    options: dict[str, str | int | bool] = {
        "compile_threads": 1,  # otherwise torch starts a process per core
        "cpp_cache_precompile_headers": False,  # 150 MB that torch keeps outside of the cache
        "fallback_random": True,  # dropout draws the numbers of eager mode, so that results can be compared
    }
    known = {key: value for key, value in options.items() if key in list_options()}
    return torch.compile(function, dynamic=False, options=dict(known))


_compile_once = functools.cache(compile_static)
