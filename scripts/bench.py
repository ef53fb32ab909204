#!/usr/bin/env python3
"""Benchmarks: each prints a table and writes a JSON file with figures, spread, machine and commit.

The figures are in docs/benchmarks.md, and those of experiments in scripts/experiments/README.md. Most benchmarks take
minutes, and those that train take up to hours; --quick only checks that one works.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import platform
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benches import post_training
from benches.gpu import compare as gpu
from benches.large_base import bench as large_base
from benches.own_data import bench as own_data
from benches.quality import liars, stage_bits
from benches.scale import count, many, seats
from benches.soak import bench as soak
from benches.systems import own_loop
from benches.throughput import compare as throughput
from benches.tuning import all_weights, first_tune, real_size, relayed, reunion, speed_up
from benches.worth import bench as worth
from experiments import EXPERIMENTS

from swarm.host.program import guarded, start

BENCHES = (
    worth,
    speed_up,
    stage_bits,
    real_size,
    all_weights,
    relayed,
    own_data,
    first_tune,
    own_loop,
    throughput,
    post_training,
    gpu,
    large_base,
    seats,
    count,
    many,
    soak,
    liars,
    reunion,
)
MODULES = {bench.NAME: (bench.__name__, bench.HELP) for bench in BENCHES} | {
    name: (f"experiments.{module}", f"experiment: {summary}") for name, (module, summary) in EXPERIMENTS.items()
}


class BenchParser(argparse.ArgumentParser):
    """Imports its benchmark only when that is chosen, so that a broken experiment affects no other."""

    def __init__(self, *, module: str, **settings: Any) -> None:
        super().__init__(**settings)
        self._module = module

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        if self._module:
            importlib.import_module(self._module).add_arguments(self)
            self._module = ""
        return super().parse_known_args(args, namespace)


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    module, _ = MODULES[options.name]
    bench = importlib.import_module(module)
    began = time.time()
    machine = environment()
    result = bench.measure(options)
    document = {"bench": options.name, "result": result, "seconds": round(time.time() - began, 1), **machine}
    options.out.write_text(json.dumps(document, indent=1) + "\n")
    print(bench.table(result))
    print(f"written to {options.out}")
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = parser.add_subparsers(dest="name", required=True, metavar="NAME", parser_class=BenchParser)
    for name, (module, summary) in MODULES.items():
        sub = names.add_parser(name, help=summary, module=module)
        sub.add_argument("--quick", action="store_true", help="small, to see that it works")
        out = Path(f"bench-{name}.json")
        sub.add_argument("--out", type=Path, default=out, help=f"JSON file for the figures ({out})")
    return parser


def environment() -> dict[str, object]:
    """What a reader needs to judge the figures."""
    import torch

    def git(*words: str) -> str:
        done = subprocess.run(["git", *words], capture_output=True, text=True, cwd=Path(__file__).parent)
        return done.stdout.strip()

    return {
        "commit": git("rev-parse", "HEAD") or "unknown",
        "changed": bool(git("status", "--porcelain")),
        "python": platform.python_version(),
        "torch": torch.__version__,
        "machine": platform.machine(),
        "kernel": platform.release(),
        "cores": os.cpu_count(),
        "load_before": os.getloadavg()[0],
    }


if __name__ == "__main__":
    start(main)
