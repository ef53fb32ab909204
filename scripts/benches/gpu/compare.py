"""What can be counted without a GPU: the memory plan against the peak, and the work of a step beside transformers.

Each case runs in a process of its own, on the CPU or on the stand-in GPU. Matrix products and attention allocate their
results but compute nothing, which changes no count and makes 8B shapes take seconds; --compute turns that off.

Memory is that of training: weights, gradients, optimizer, activations and temporary tensors. On the stand-in it is the
allocator's peak, on the CPU the growth of the resident set. `benches.offloading.peaks` measures whole peers.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benches import table as tables
from benches.gpu.cases import MEMORY_CASES, STEP_CASES, Case
from swarm.errors import SwarmError
from swarm.host.program import use_huge_pages
from swarm.testing.gpu.launch import StandIn, why_unavailable
from swarm.units import format_bytes

NAME = "gpu"
HELP = "on a stand-in GPU: planned against measured memory, and launches, waits and bytes beside PEFT"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--memory", nargs="*", choices=MEMORY_CASES, default=[*MEMORY_CASES], help="shapes (all)")
    parser.add_argument("--device", nargs="+", choices=("cuda", "cpu"), default=["cuda", "cpu"], help="(cuda cpu)")
    parser.add_argument("--step", nargs="*", choices=STEP_CASES, default=[*STEP_CASES], help="precisions (all)")
    parser.add_argument("--compute", action="store_true", help="compute the products, too (half an hour)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if reason := why_unavailable():
        raise SwarmError("this benchmark cannot run here", why=reason)
    use_huge_pages()  # as in a peer
    if options.quick:
        options.memory, options.step, options.device = options.memory[:1], options.step[:1], options.device[:1]
    return {
        "memory": [row for device in options.device for row in _work("memory", device, options.memory, options)],
        "step": _work("step", "cuda", options.step, options),
    }


def _work(kind: str, device: str, names: list[str], options: argparse.Namespace) -> list[dict[str, Any]]:
    """The stand-in counts exactly, so its cases share a process. A resident set remembers earlier cases."""
    rows, base = [], {**os.environ, "OMP_NUM_THREADS": "1"}
    base["PYTHONPATH"] = os.pathsep.join(str(Path(__file__).parents[depth]) for depth in (2, 3))
    for group in filter(None, [names] if device == "cuda" else [[name] for name in names]):
        command = [sys.executable, "-m", "benches.gpu.worker", kind, device, *group, *["--compute"] * options.compute]
        environ = StandIn().environment(base) if device == "cuda" else base
        with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as worker:
            for line in worker.stdout or ():
                rows.append(json.loads(line))
                print(" ", *(value for value in rows[-1].values() if not isinstance(value, dict)), flush=True)
        if worker.returncode:
            raise SwarmError(f"the {kind} cases {', '.join(group)} failed on {device}")
    return rows


def _title(case: Case) -> str:
    return f"{case.title}, {case.sequences} x {case.length} tokens"


def table(result: dict[str, Any]) -> str:
    memory = tables.markdown(
        ["model", "device", "mode", "plan", "peak", "plan over peak"],
        [
            [
                _title(MEMORY_CASES[row["case"]]),
                row["device"],
                row["mode"],
                format_bytes(row["plan_bytes"]),
                format_bytes(row["peak_bytes"]),
                f"{row['plan_bytes'] / row['peak_bytes'] - 1:+.0%}",
            ]
            for row in result["memory"]
        ],
    )
    step = tables.markdown(
        ["model", "loop", "launches", "host waits", "bytes moved"],
        [
            [_title(STEP_CASES[row["case"]]), row["loop"], row["launches"], row["waits"], format_bytes(row["bytes"])]
            for row in result["step"]
        ],
    )
    return f"{memory}\n\n{step}"
