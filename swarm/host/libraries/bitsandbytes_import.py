"""Imports bitsandbytes without letting it download code.

On CPUs with AVX-512 bf16, its import fetches and loads a native kernel from the hub, which no pinned version covers.
Its kernels for Apple's GPU are fetched on first use, and are not affected.
"""

import contextlib
import functools
import importlib
import logging
import sys
import threading
from collections.abc import Iterator
from typing import Any

_LOCK = threading.Lock()


@functools.cache
def import_bitsandbytes() -> Any:
    """Import bitsandbytes, which takes 2 s and 120 MB. Warnings about missing kernels are hidden, since callers test
    those that they need. Raises ImportError."""
    logger = logging.getLogger("bitsandbytes")
    with _LOCK, _hidden_module("kernels"):
        level = logger.level
        logger.setLevel(logging.ERROR)
        try:
            return importlib.import_module("bitsandbytes")
        finally:
            logger.setLevel(level)


def import_peft() -> Any:
    """Import peft. peft imports bitsandbytes if that is installed."""
    with contextlib.suppress(ImportError):
        import_bitsandbytes()
    return importlib.import_module("peft")


@contextlib.contextmanager
def _hidden_module(name: str) -> Iterator[None]:
    modules: dict[str, Any] = sys.modules
    loaded = modules.get(name)
    modules[name] = None  # an import then raises ImportError
    try:
        yield
    finally:
        del modules[name]
        if loaded is not None:
            modules[name] = loaded
