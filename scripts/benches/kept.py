"""A cache of results beside a benchmark's JSON file, so that an interrupted benchmark resumes. Each result is a file,
named by a hash of its inputs and of the source code."""

import contextlib
import functools
import hashlib
import json
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file

import swarm
from swarm.host.files import atomic_write

SOURCES = (Path(swarm.__file__).parent, Path(__file__).parents[1])


@functools.cache
def source_digest() -> bytes:
    files = sorted(file for folder in SOURCES for file in folder.rglob("*.py"))
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).digest()


class Kept:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def figures(self, key: str) -> dict[str, Any] | None:
        """The result stored under this key, or None."""
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            found = json.loads(self._file(key, "json").read_text())
            return dict(found["figures"]) if found["key"] == key else None
        return None

    def figures_of_any_code(self, key: str) -> dict[str, Any] | None:
        """The newest result stored under this key, also by another version of the source code."""
        files = sorted(self._folder.glob("*.json"), key=lambda file: -file.stat().st_mtime)
        stored = (json.loads(file.read_text()) for file in files)
        return next((one["figures"] for one in stored if one["key"] == key), None)

    def keep(self, key: str, figures: dict[str, Any]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        text = json.dumps({"key": key, "figures": figures}, indent=1)
        atomic_write(self._file(key, "json"), text.encode())

    def weights(self, key: str) -> dict[int, torch.Tensor] | None:
        """fragment -> fp32 [numel], as `keep_weights` was given them."""
        with contextlib.suppress(OSError, SafetensorError):
            return {int(name): values for name, values in load_file(self._file(key, "safetensors")).items()}
        return None

    def keep_weights(self, key: str, weights: dict[int, torch.Tensor]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        partial = self._file(key, "partial")
        save_file({f"{index}": values for index, values in weights.items()}, partial)
        partial.rename(self._file(key, "safetensors"))

    def _file(self, key: str, ending: str) -> Path:
        return self._folder / f"{hashlib.sha256(source_digest() + key.encode()).hexdigest()[:16]}.{ending}"
