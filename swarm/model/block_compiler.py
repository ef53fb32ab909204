"""`--compile`: torch.compile for the blocks of any run, without a trial.

Blocks are compiled, not the model, since they are all alike: one compilation serves them all, in any stage. It happens
in the first step of each shape, and needs a C++ compiler, or Triton for a GPU.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn

from swarm.errors import one_line
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.compute.compiled import compile_static
from swarm.model.compute.packed_mask import without_texts
from swarm.model.recompute import plain_forward


class BlockCompiler:
    """A `BlockForward` that uses torch.compile, and falls back to eager mode if compilation fails."""

    def __init__(self, *, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._compiled: Callable[..., Any] | None = None
        self._has_failed = False

    def __call__(self, block: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if self._has_failed:
            return plain_forward(block, *args, **kwargs)
        # per-text attention would be recompiled for each batch
        args, kwargs = tuple(map(without_texts, args)), {key: without_texts(value) for key, value in kwargs.items()}
        try:
            self._compiled = self._compiled or compile_static(plain_forward)
            return self._compiled(block, *args, **kwargs)
        except (RuntimeError, OSError, ImportError) as error:
            if is_out_of_memory(error):
                raise
            found = plain_forward(block, *args, **kwargs)  # raises if the error is not the compiler's
            self._has_failed = True
            why = one_line(getattr(error, "inner_exception", error))
            self._warn(f"torch.compile failed, so the model is trained without it: {why}")
            return found
