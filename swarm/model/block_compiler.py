"""torch.compile for the blocks of a model, which fuses their many small operations.

Blocks are compiled, not the model, since they are all alike: one compilation serves them all, in any stage. It happens
in the first step of each shape, and needs a C++ compiler, or Triton for a GPU.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from swarm.errors import one_line
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.compute.packed_mask import without_texts
from swarm.model.recompute import plain_forward


class BlockCompiler:
    """A `BlockForward` that uses torch.compile, and falls back to eager mode if compilation fails."""

    def __init__(self, *, warn: Callable[[str], None], cache: Path | None = None) -> None:
        """`cache`: the folder for all code that this process compiles. Default: torch's own."""
        if cache is not None:
            os.environ.update(TORCHINDUCTOR_CACHE_DIR=str(cache), TRITON_CACHE_DIR=str(cache / "triton"))
        os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")  # otherwise torch starts a process per core
        self._warn, self._has_cache = warn, cache is not None
        self._compiled: Callable[..., Any] | None = None
        self._has_failed = False

    def __call__(self, block: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if self._has_failed:
            return plain_forward(block, *args, **kwargs)
        # per-text attention would be recompiled for each batch
        args, kwargs = tuple(map(without_texts, args)), {key: without_texts(value) for key, value in kwargs.items()}
        try:
            self._compiled = self._compiled or self._compile()
            return self._compiled(block, *args, **kwargs)
        except (RuntimeError, OSError, ImportError) as error:
            if is_out_of_memory(error):
                raise
            found = plain_forward(block, *args, **kwargs)  # raises if the error is not the compiler's
            self._has_failed = True
            why = one_line(getattr(error, "inner_exception", error))
            self._warn(f"torch.compile failed, so the model is trained without it: {why}")
            return found

    def _compile(self) -> Callable[..., Any]:
        from torch._inductor import list_options

        warnings.filterwarnings("ignore", "Dynamo detected a call to a `functools.lru_cache`")  # NF4's constant table
        headers = "cpp_cache_precompile_headers"  # 150 MB that torch keeps outside of the cache
        is_off = self._has_cache and headers in list_options()
        return torch.compile(plain_forward, dynamic=False, options={headers: False} if is_off else None)
