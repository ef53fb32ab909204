"""Formats figures as Markdown tables with medians and ranges."""

import statistics
from collections.abc import Iterable, Sequence
from typing import Any


def spread(values: Sequence[float]) -> dict[str, Any]:
    """Median, minimum and maximum of repeated measurements, to six digits. All figures in JSON files have this form."""
    values = [float(f"{value:.6g}") for value in values]
    return {"median": statistics.median(values), "min": min(values), "max": max(values), "values": values}


def shown(spread_of: dict[str, Any] | None, *, digits: int = 2, scale: float = 1.0) -> str:
    """ "0.87 (0.85-0.88)"; "0.87" for a single measurement, and "" for None."""
    if spread_of is None:
        return ""
    median, least, most = (f"{spread_of[key] * scale:,.{digits}f}" for key in ("median", "min", "max"))
    return median if len(spread_of["values"]) == 1 else f"{median} ({least}-{most})"


def markdown(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(str(cell).replace("|", "/") for cell in line) + " |" for line in lines)
