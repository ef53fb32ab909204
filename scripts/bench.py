#!/usr/bin/env python3
"""Benchmarks: each prints a table and writes a JSON file with figures, spread, machine and commit.

The figures are in docs/benchmarks.md. Most benchmarks take minutes, and those that train take up to hours;
--quick only checks that one works.
"""

import argparse
import json
import os
import platform
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from benches import codec, inputs
from benches.gpu import compare as gpu
from benches.pipeline import bench as pipeline
from benches.quality import late_gradients, stage_bits
from benches.scale import count, seats
from benches.systems import node, own_loop
from benches.throughput import compare as throughput
from benches.tuning import all_weights, speed_up
from benches.worth import bench as worth

from swarm.host.program import guarded, start

BENCHES = (
    worth,
    speed_up,
    stage_bits,
    late_gradients,
    all_weights,
    throughput,
    pipeline,
    own_loop,
    node,
    gpu,
    seats,
    count,
    codec,
    inputs,
)


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    bench = options.bench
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
    for bench in BENCHES:
        sub = names.add_parser(bench.NAME, help=bench.HELP)
        sub.set_defaults(bench=bench)
        bench.add_arguments(sub)
        sub.add_argument("--quick", action="store_true", help="small, to see that it works")
        out = Path(f"bench-{bench.NAME}.json")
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
