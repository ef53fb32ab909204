"""Gives Python processes the stand-in device, from the moment at which they import torch.

The environment names a folder with the compiled guard and a `sitecustomize` module. So child processes have the device
as well, as does a peer that replaces its process for a pause, and a process that never imports torch stays small.
"""

import ctypes
import dataclasses
import hashlib
import importlib.abc
import importlib.machinery
import importlib.util
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from filelock import FileLock

VARIABLE = "STAND_IN_GPU"
SOURCE = Path(__file__).with_name("guard.cpp")
SITE = "from swarm.testing.gpu.launch import install_on_import\n\ninstall_on_import()\n"


@dataclasses.dataclass(frozen=True)
class StandIn:
    kind: str = "cuda"
    """`cuda`, `xpu` or `mps`"""
    memory_bytes: int = 8_000_000_000
    capability: int = 8
    """The major compute capability. Below 8, a card has no bfloat16"""
    report: str = ""
    """The file to which each process appends its counters as a line of JSON when it ends"""

    def environment(self, base: Mapping[str, str] = os.environ) -> dict[str, str]:
        """The variables `base`, with those that install the device. The first call on a machine compiles the guard,
        which takes seconds."""
        paths = [str(_compiled(self.kind)), str(SOURCE.parents[3]), *filter(None, [base.get("PYTHONPATH")])]
        return {**base, "PYTHONPATH": os.pathsep.join(paths), VARIABLE: json.dumps(dataclasses.asdict(self))}


def active() -> StandIn | None:
    """The stand-in that this process was started with."""
    return StandIn(**json.loads(os.environ[VARIABLE])) if VARIABLE in os.environ else None


def why_unavailable() -> str:
    """Why this machine cannot have the stand-in, or ""."""
    if sys.platform != "linux":
        return "the stand-in GPU needs Linux"
    if any((_torch_folder() / "lib" / f"libtorch_{name}.so").exists() for name in ("hip", "xpu")):
        return "the stand-in GPU needs the CPU or CUDA build of torch"
    return "" if shutil.which("g++") else "the stand-in GPU needs g++"


def install_on_import() -> None:
    if (settings := active()) is not None:
        sys.meta_path.insert(0, _TorchFinder(settings))


class _TorchFinder(importlib.abc.MetaPathFinder):
    def __init__(self, settings: StandIn) -> None:
        self._settings = settings

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is not None and spec.origin is not None:
            spec.loader = _TorchLoader(name, spec.origin, self._settings)
        return spec


class _TorchLoader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, settings: StandIn) -> None:
        super().__init__(name, path)
        self._settings = settings

    def exec_module(self, module: ModuleType) -> None:
        # First, since torch looks for its devices only once.
        guard = ctypes.CDLL(str(_compiled(self._settings.kind) / "guard.so"))
        super().exec_module(module)
        guard.install_guard()
        importlib.import_module("swarm.testing.gpu.runtime").install(self._settings)


def _torch_folder() -> Path:
    spec = importlib.util.find_spec("torch")
    assert spec is not None and spec.origin is not None
    return Path(spec.origin).parent


def _compiled(kind: str) -> Path:
    """The folder with the guard. It is cached in the virtual environment, whose torch it is linked against."""
    torch = _torch_folder()
    key = hashlib.sha256(SOURCE.read_bytes() + SITE.encode() + (torch / "version.py").read_bytes()).hexdigest()[:12]
    cache = Path(sys.prefix) if os.access(sys.prefix, os.W_OK) else Path.home() / ".cache"
    folder = cache / "stand-in-gpu" / f"{kind}-{key}"
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(folder / "lock"):
        if not (folder / "guard.so").exists():
            (folder / "sitecustomize.py").write_text(SITE)
            subprocess.run(
                [
                    "g++",
                    "-std=c++20",
                    "-shared",
                    "-fPIC",
                    f"-DAS_{kind.upper()}",
                    str(SOURCE),
                    "-o",
                    str(folder / "partial.so"),
                    f"-I{torch}/include",
                    f"-L{torch}/lib",
                    "-lc10",
                    "-ltorch_cpu",
                    f"-Wl,-rpath,{torch}/lib",
                ],
                check=True,
            )
            (folder / "partial.so").rename(folder / "guard.so")
    return folder
