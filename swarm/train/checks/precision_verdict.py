"""The result of the precision check (precision_check.py), and its file in the home folder. Imports no torch."""

import contextlib
import math
import re
from pathlib import Path

from pydantic import BaseModel, ConfigDict

from swarm.errors import SwarmError
from swarm.host.files import atomic_write
from swarm.units import format_layers

LOSS_TOLERANCE = 0.005
GRADIENT_TOLERANCE = 0.15
"""Relative errors. Longer rows can have twice the error of the checked one, and 0.3 equals a cosine of 0.95"""


class Difference(BaseModel):
    """Relative errors against fp32. They are infinite if a pass fails, or a value is not finite."""

    model_config = ConfigDict(ser_json_inf_nan="constants")

    loss: float = 0.0
    gradient: float = 0.0

    @property
    def size(self) -> float:
        """The size of the difference, which is 1 at the tolerances."""
        return max(self.loss / LOSS_TOLERANCE, self.gradient / GRADIENT_TOLERANCE)

    def __str__(self) -> str:
        if not math.isfinite(self.size):
            return "the passes fail or give values that are not finite"
        loss = f", and the loss by {100 * self.loss:.2f} %" if self.loss else ""
        return f"the gradient differs from fp32 by {100 * self.gradient:,.0f} %{loss}"


class PrecisionVerdict(BaseModel):
    model_config = ConfigDict(ser_json_inf_nan="constants")

    subject: str
    """The model, its layers and the device"""
    precision: str
    planned: Difference
    """The difference in the planned mode"""
    fp32_parts: dict[str, int] = {}
    """The modules that must compute in fp32, with their layers"""
    uses_float16: bool = False
    """Instead, all products are in float16, and the hidden states in fp32"""
    is_all_fp32: bool = False
    """Neither remedy suffices"""
    widened: Difference
    """The difference with that remedy"""
    is_right: bool

    @property
    def widens(self) -> bool:
        return self.is_all_fp32 or self.uses_float16 or bool(self.fp32_parts)

    def __str__(self) -> str:
        if not self.widens:
            return f"{self.precision} is {'right' if self.is_right else 'wrong'}: {self.planned}"
        if self.uses_float16:
            remedy = "products in float16"
        else:
            remedy = f"{'all layers' if self.is_all_fp32 else self._parts()} in fp32"
        return f"computing {remedy}, since in {self.precision} {self.planned}. Now {self.widened}"

    def _parts(self) -> str:
        layers_by_name: dict[str, list[int]] = {}
        for name, layer in sorted(self.fp32_parts.items()):
            in_block = re.search(rf"\.{layer}\.(.+)", name)
            layers = layers_by_name.setdefault(in_block[1] if in_block else name, [])
            layers += [layer] if in_block else []
        names = [f"{name} ({format_layers(layers)})" if layers else name for name, layers in layers_by_name.items()]
        return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def read_verdict(home: Path, key: str) -> PrecisionVerdict | None:
    with contextlib.suppress(OSError, ValueError):
        return PrecisionVerdict.model_validate_json((_folder(home) / key).read_bytes())
    return None


def write_verdict(home: Path, key: str, verdict: PrecisionVerdict) -> None:
    with contextlib.suppress(OSError, SwarmError):  # then the next start checks again
        _folder(home).mkdir(parents=True, exist_ok=True)
        atomic_write(_folder(home) / key, verdict.model_dump_json().encode())


def stored_verdicts(home: Path) -> list[PrecisionVerdict]:
    """The newest first."""
    files = sorted(_folder(home).glob("[!.]*"), key=lambda file: -file.stat().st_mtime)
    return [verdict for file in files if (verdict := read_verdict(home, file.name))]


def _folder(home: Path) -> Path:
    return home / "cache" / "precision"
