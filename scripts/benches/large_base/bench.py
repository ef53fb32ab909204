"""Llama-3-8B's shapes with LoRA on a stand-in GPU of 8 GB and 8 GB of main memory: load, train, chat and export.

The model has random weights in a bfloat16 folder, its real embedding and head, and `--blocks` of its 32 blocks. Each
task runs in a process of its own, which measures its peaks. What the missing blocks would add is taken from the memory
plan for training, and from the sizes of their tensors for the other tasks. Main memory is the resident size of the
process without the stand-in's memory, plus what the plan counts for CUDA's libraries.

The time for the base is that of building the model, with the files in the system's cache. It shows the ratio between a
resume and a first start only with all blocks, since the embedding and the head need no quantising:

    scripts/bench.py large-base --blocks 32 --tasks load        (22 GB of disk)
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from swarm.errors import SwarmError
from swarm.testing.gpu.launch import StandIn, why_unavailable
from swarm.units import format_bytes

NAME = "large-base"
HELP = "an 8B model with LoRA in 8 GB of GPU and main memory; time of a resume"
LIMIT_BYTES = 8_000_000_000
TASKS = {"load": ("first start", "resume"), "use": ("train", "chat", "export")}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--blocks", type=int, default=2, choices=range(2, 33), metavar="N", help="real blocks (2)")
    parser.add_argument("--tasks", nargs="+", default=list(TASKS), choices=TASKS, help="use: train, chat and export")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if reason := why_unavailable():
        raise SwarmError("this benchmark cannot run here", why=reason)
    environment = StandIn(memory_bytes=LIMIT_BYTES).environment()
    environment["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[2])
    rows = {}
    with tempfile.TemporaryDirectory(prefix="swarm-large-base-") as folder:
        for task in ["write", *(task for group in TASKS if group in options.tasks for task in TASKS[group])]:
            arguments = [task, folder, str(options.blocks), "quick" if options.quick else "full"]
            command = [sys.executable, "-m", "benches.large_base.worker", *arguments]
            done = subprocess.run(command, env=environment, capture_output=True, text=True)
            if done.returncode:
                raise SwarmError(f"the task {task!r} has failed", why=done.stderr[-3000:])
            if task != "write":
                rows[task] = json.loads(done.stdout.splitlines()[-1])
                print(f"  {task}: {rows[task]}", flush=True)
    return {"blocks": options.blocks, "limit_bytes": LIMIT_BYTES, "tasks": rows}


def table(result: dict[str, Any]) -> str:
    blocks, tasks = result["blocks"], result["tasks"]
    lines = [
        f"| task | GPU, {blocks} blocks | GPU, 32 blocks | main, {blocks} blocks | main, 32 blocks | fits | seconds |",
        "|---|---|---|---|---|---|---|",
    ]
    for task, row in tasks.items():
        gpu, main = row["gpu_bytes"] + row["more_gpu_bytes"], row["main_bytes"] + row["more_main_bytes"]
        sizes = " | ".join(map(format_bytes, (row["gpu_bytes"], gpu, row["main_bytes"], main)))
        fits = "yes" if max(gpu, main) <= result["limit_bytes"] else "NO"
        lines.append(f"| {task} | {sizes} | {fits} | {row['seconds']:.1f} |")
    if "resume" in tasks:
        wall, cpu = (tasks["resume"][key] / tasks["first start"][key] for key in ("seconds", "cpu_seconds"))
        lines += ["", f"a resume takes {wall:.0%} of the first start's time for the base ({cpu:.0%} of its CPU time)"]
    if "train" in tasks:
        lines += ["", f"training, with 32 blocks: {tasks['train']['plan']}"]
    return "\n".join(lines)
