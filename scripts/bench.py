#!/usr/bin/env python3
"""Benchmarks: each prints a table and writes a JSON file with figures, spread, machine and commit.

The figures are in docs/benchmarks.md and scripts/benches/README.md. Most benchmarks take minutes, and those that train
take up to hours; --quick only checks that one works.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from benches import post_training
from benches.gpu import compare as gpu
from benches.large_base import bench as large_base
from benches.links import churn, count, join, large, overlap, traffic, wan
from benches.links import round as rounds
from benches.parts import codec, objectives, shared_text, step, text
from benches.quality import liars, loss, poison, yardstick
from benches.scale import crowd, many, seats
from benches.soak import bench as soak
from benches.stages import memory, pipeline, placement
from benches.throughput import compare as throughput
from benches.tuning import finetune, first_minutes, first_tune, recipe, reunion, speed_up

from swarm.host.program import guarded, start

BENCHES = {
    bench.NAME: bench
    for bench in (
        speed_up,
        first_tune,
        throughput,
        post_training,
        gpu,
        large_base,
        seats,
        count,
        many,
        soak,
        liars,
        loss,
        yardstick,
        recipe,
        finetune,
        poison,
        wan,
        traffic,
        rounds,
        large,
        overlap,
        join,
        churn,
        crowd,
        pipeline,
        placement,
        memory,
        step,
        codec,
        objectives,
        text,
        shared_text,
        first_minutes,
        reunion,
    )
}


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    bench = BENCHES[options.name]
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
    names = parser.add_subparsers(dest="name", required=True, metavar="NAME")
    for name, bench in BENCHES.items():
        sub = names.add_parser(name, help=bench.HELP)
        sub.add_argument("--quick", action="store_true", help="small, to see that it works")
        out = Path(f"bench-{name}.json")
        sub.add_argument("--out", type=Path, default=out, help=f"JSON file for the figures ({out})")
        bench.add_arguments(sub)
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
