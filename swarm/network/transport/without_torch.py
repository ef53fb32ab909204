"""Makes hivemind's libp2p client and DHT node importable without the rest of hivemind.

The `__init__` files of its packages import torch, which takes 250 MB or more, as well as uvloop and forking processes,
which Windows lacks. They also call `torch.jit.script`, which torch no longer has. The client and the node need none of
these. Here the packages are created without running them.
"""

import importlib
import importlib.util
import multiprocessing
import os
import sys
import threading
import types

_UTILS = {
    "get_logger": "logging",
    "get_dht_time": "timed_storage",
    "MSGPackSerializer": "serializer",
    "SerializerBase": "serializer",
}
"""The names that the node imports from `hivemind.utils`, and the modules that define them"""


def skip_init(name: str) -> types.ModuleType | None:
    """Import a package without running its `__init__`. None if it is imported already, or not installed."""
    if name in sys.modules or (spec := importlib.util.find_spec(name)) is None:
        return None
    package = importlib.util.module_from_spec(spec)
    sys.modules[name] = package
    parent, _, child = name.rpartition(".")
    if parent:
        setattr(sys.modules[parent], child, package)
    return package


def skip_hivemind_init() -> None:
    """Load hivemind's DHT without the rest of the package. Call it before anything imports hivemind."""
    if skip_init("hivemind") is None:
        return
    utils = skip_init("hivemind.utils")
    skip_init("hivemind.dht")
    for name, module in _UTILS.items():
        setattr(utils, name, getattr(importlib.import_module(f"hivemind.utils.{module}"), name))
    logger = sys.modules["hivemind.utils.logging"].get_logger("hivemind")
    logger.setLevel(os.environ.get("HIVEMIND_LOGLEVEL", "CRITICAL"))
    _import_asyncio_utils()


def _import_asyncio_utils() -> None:
    """The module imports uvloop, and makes a `multiprocessing.Lock` that only threads share. For that lock, Python
    would start a second interpreter, which warns of a leaked semaphore whenever a peer is killed or pauses."""
    lacks_uvloop = importlib.util.find_spec("uvloop") is None
    if lacks_uvloop:
        sys.modules["uvloop"] = types.ModuleType("uvloop")
    process_lock = multiprocessing.Lock
    vars(multiprocessing)["Lock"] = threading.Lock
    try:
        importlib.import_module("hivemind.utils.asyncio")
    finally:
        vars(multiprocessing)["Lock"] = process_lock
        if lacks_uvloop:
            del sys.modules["uvloop"]  # uvicorn would use it
