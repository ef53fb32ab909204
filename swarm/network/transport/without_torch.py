"""Makes hivemind's libp2p client and DHT node importable without the rest of hivemind.

The `__init__` files of its packages import torch, which takes 250 MB or more, as well as uvloop and forking processes,
which Windows lacks. The client and the node need none of these. Here the packages are created without running them.
"""

import importlib
import importlib.metadata
import importlib.util
import os
import sys
import types

_UTILS = {
    "get_logger": "logging",
    "get_dht_time": "timed_storage",
    "MSGPackSerializer": "serializer",
    "SerializerBase": "serializer",
}
"""names that the node imports from `hivemind.utils`, and the modules that define them"""
TORCH_WITH_JIT = ("2.13.", "2.14.")
"""hivemind's `__init__` calls `torch.jit.script`. torch 2.16 lacks that, and 2.15 has not been tried"""


def can_run_hivemind_init() -> bool:
    """Where it can, it does, since a user's script may need the rest of hivemind."""
    try:
        return sys.platform != "win32" and importlib.metadata.version("torch").startswith(TORCH_WITH_JIT)
    except importlib.metadata.PackageNotFoundError:
        return False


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


def _from_whole_hivemind(name: str) -> object:
    """Run the skipped `__init__` files when a user's script asks for one of hivemind's classes, such as `DHT`."""
    if not name[:1].isupper():
        raise AttributeError(f"module 'hivemind' has no attribute {name!r}")
    del sys.modules["hivemind"].__getattr__
    for package in ("hivemind.utils", "hivemind.dht", "hivemind"):
        importlib.reload(sys.modules[package])
    return getattr(sys.modules["hivemind"], name)


def skip_hivemind_init() -> None:
    """Call it before anything imports hivemind."""
    os.environ.setdefault("HIVEMIND_LOGLEVEL", "CRITICAL")
    if (package := skip_init("hivemind")) is None:
        return
    vars(package)["__getattr__"] = _from_whole_hivemind
    utils = skip_init("hivemind.utils")
    skip_init("hivemind.dht")
    for name, module in _UTILS.items():
        setattr(utils, name, getattr(importlib.import_module(f"hivemind.utils.{module}"), name))
    if importlib.util.find_spec("uvloop") is None:
        sys.modules["uvloop"] = types.ModuleType("uvloop")
        try:
            importlib.import_module("hivemind.utils.asyncio")
        finally:
            del sys.modules["uvloop"]  # uvicorn would use it
