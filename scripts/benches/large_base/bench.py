"""Llama-3-8B's shapes with LoRA on a stand-in GPU, by default of 8 GB and with 8 GB of main memory: load, train, chat
and export.

The model has random weights in a bfloat16 folder, its real embedding and head, and `--blocks` of its blocks. Each
task runs in a process of its own, which measures its peaks. What the missing blocks would add is taken from the memory
plan for training, and from the sizes of their tensors for the other tasks. Main memory is the resident size of the
process without the stand-in's memory, plus what the plan counts for CUDA's libraries.

The time for the base is that of building the model, with the files in the system's cache. It shows the ratio between a
resume and a first start only with all blocks, since the embedding and the head need no quantising:

    scripts/bench.py large-base --blocks 32 --tasks load        (22 GB of disk)

If the plan streams layers from main memory, all real blocks are streamed, and the head if the plan says so. `stream`
takes the same step again with all of them on a GPU without a limit, and reports both losses:

    scripts/bench.py large-base --tasks stream --gpu-memory 4GB --main-memory 12GB
    scripts/bench.py large-base --model qwen2.5-32b --tasks train --gpu-memory 12GB --main-memory 28GB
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
from swarm.units import format_bytes, parse_bytes

NAME = "large-base"
HELP = "an 8B or 32B model with LoRA on a small GPU, also streamed from main memory; time of a resume"
UNLIMITED_BYTES = 10**12
MODELS = {
    "llama-3-8b": {
        "model_type": "llama",
        "num_hidden_layers": 32,
        "hidden_size": 4096,
        "intermediate_size": 14336,
        "num_attention_heads": 32,
        "vocab_size": 128256,
    },
    "qwen2.5-32b": {
        "model_type": "qwen2",
        "num_hidden_layers": 64,
        "hidden_size": 5120,
        "intermediate_size": 27648,
        "num_attention_heads": 40,
        "vocab_size": 152064,
    },
}
TASKS = {
    "load": ("first start", "resume"),
    "use": ("train", "chat", "export"),
    "train": ("train",),
    "stream": ("train", "train, not streamed"),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--model", default="llama-3-8b", choices=MODELS, help="whose shapes are used (llama-3-8b)")
    parser.add_argument("--blocks", type=int, default=2, choices=range(2, 33), metavar="N", help="real blocks (2)")
    parser.add_argument(
        "--tasks", nargs="+", default=["load", "use"], choices=TASKS, help="use: train, chat and export (load use)"
    )
    parser.add_argument("--tokens", type=int, default=1024, metavar="N", help="in a row (1024)")
    parser.add_argument("--gpu-memory", type=parse_bytes, default="8GB", metavar="SIZE", help="(8GB)")
    parser.add_argument("--main-memory", type=parse_bytes, default="8GB", metavar="SIZE", help="(8GB)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if reason := why_unavailable():
        raise SwarmError("this benchmark cannot run here", why=reason)
    environment = StandIn(memory_bytes=options.gpu_memory).environment()
    environment["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[2])
    tokens = 32 if options.quick else options.tokens
    limits = {"gpu_limit_bytes": options.gpu_memory, "main_limit_bytes": options.main_memory}
    job = {"model": options.model, "blocks": options.blocks, "tokens": tokens, "is_quick": options.quick, **limits}
    rows = {}
    with tempfile.TemporaryDirectory(prefix="swarm-large-base-") as folder:
        for task in dict.fromkeys(
            ["write", *(task for group in TASKS if group in options.tasks for task in TASKS[group])]
        ):
            command = [sys.executable, "-m", "benches.large_base.worker", task, folder, json.dumps(job)]
            done = subprocess.run(command, env=environment, capture_output=True, text=True)
            if done.returncode:
                raise SwarmError(f"the task {task!r} has failed", why=done.stderr[-3000:])
            if task != "write":
                rows[task] = json.loads(done.stdout.splitlines()[-1])
                print(f"  {task}: {rows[task]}", flush=True)
    return {**job, "tasks": rows}


def table(result: dict[str, Any]) -> str:
    blocks, tasks = result["blocks"], result["tasks"]
    lines = [
        f"| task | GPU, {blocks} blocks | GPU, all | main, {blocks} blocks | main, all | fits | seconds |",
        "|---|---|---|---|---|---|---|",
    ]
    for task, row in tasks.items():
        gpu, main = row["gpu_bytes"] + row["more_gpu_bytes"], row["main_bytes"] + row["more_main_bytes"]
        sizes = " | ".join(map(format_bytes, (row["gpu_bytes"], gpu, row["main_bytes"], main)))
        fits = "yes" if gpu <= result["gpu_limit_bytes"] and main <= result["main_limit_bytes"] else "NO"
        lines.append(f"| {task} | {sizes} | {fits} | {row['seconds']:.1f} |")
    if "resume" in tasks:
        wall, cpu = (tasks["resume"][key] / tasks["first start"][key] for key in ("seconds", "cpu_seconds"))
        lines += ["", f"a resume takes {wall:.0%} of the first start's time for the base ({cpu:.0%} of its CPU time)"]
    if "train, not streamed" in tasks:
        lines += ["", f"loss: {tasks['train']['loss']}, and not streamed {tasks['train, not streamed']['loss']}"]
    if "train" in tasks:
        lines += ["", f"training, with all blocks: {tasks['train']['plan']}"]
    return "\n".join(lines)
