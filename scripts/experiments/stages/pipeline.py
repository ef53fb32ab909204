"""Benchmarks of a pipeline over home links.

speed     tokens per second of four stages, against a hub and against the bound (pipeline_speed.py)
churn     speed and work that are kept while holders of stages are killed (pipeline_churn.py)
loss      the cost of quantized activations and of random paths (pipeline_loss.py)
forecast  the speed that `swarm plan` expects of GPT-JT, against a scale model (pipeline_forecast.py)
"""

from __future__ import annotations

import argparse
from typing import Any

from benches import options as common

from experiments.stages import pipeline_churn, pipeline_forecast, pipeline_loss, pipeline_speed

PARTS = {"speed": pipeline_speed, "churn": pipeline_churn, "loss": pipeline_loss, "forecast": pipeline_forecast}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--part", nargs="+", default=list(PARTS), choices=list(PARTS), help="what to measure (all)")
    common.add_run(parser)
    for part in PARTS.values():
        part.add_arguments(parser)


def measure(options: argparse.Namespace) -> dict[str, Any]:
    return {name: PARTS[name].measure(options) for name in options.part}


def table(result: dict[str, Any]) -> str:
    return "\n\n".join(f"{name}\n\n{PARTS[name].table(figures)}" for name, figures in result.items())
