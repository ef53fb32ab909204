#!/usr/bin/env python3
"""Benchmarks: each prints a table and writes a JSON file with figures, spread, machine and commit.

    scripts/bench.py speed-up DATA   how much sooner 1 to 16 peers reach the score of one tuned process (hours)
    scripts/bench.py loss       held-out loss by bits on the wire (about 20 minutes)
    scripts/bench.py yardstick  loss and right answers of a list of ideas for averaging, beside one process (hours)
    scripts/bench.py step       tokens a second of an inner step, beside a plain loop or an older commit (minutes)
    scripts/bench.py throughput DATA   tokens per CPU-second of the default fine-tune, beside TRL (ten minutes)
    scripts/bench.py wan        tokens per second over WAN links, against the same peers with networking off
    scripts/bench.py traffic    bytes a token, against data parallelism in bf16, and the loss that it costs
    scripts/bench.py round      seconds of a round, against what the lines allow
    scripts/bench.py large      the same of 300 M parameters between two peers, and their memory (10 minutes, 20 GB)
    scripts/bench.py overlap    a peer's inner steps while a round is under way, against those without
    scripts/bench.py join       seconds until a newcomer's tokens count
    scripts/bench.py memory     a model that fits on no peer: each one's peak of memory against its plan
    scripts/bench.py gpu        on a stand-in GPU: plan against peak, and the work of a step beside PEFT (minutes)
    scripts/bench.py large-base   an 8B model with LoRA in 8 GB of GPU and main memory; time of a resume (minutes)
    scripts/bench.py churn      speed and tokens that are kept while peers die, freeze and lose each other
    scripts/bench.py soak       digests, memory and disk of four real peers with faults and amendments (two hours)
    scripts/bench.py placement  efficiency of rules by which peers choose fragments (simulated)
    scripts/bench.py pipeline   a model in stages: speed, churn, loss
    scripts/bench.py objectives   tokens a second of causal, prefix-LM, UL2 and UL2R examples, with packing
    scripts/bench.py text       memory and seconds that text files take (minutes for each GB)
    scripts/bench.py shared-text   seconds and memory that friends need for 1 GB of shared text (minutes)
    scripts/bench.py codec      GB a CPU-second, error and bytes of values by bits on the wire (a minute)
    scripts/bench.py crowd      one round of hundreds of holders of whom some die (simulated, minutes)
    scripts/bench.py count      the monitor's count of 1,000 to 40,000 peers, and the DHT's busiest key (simulated)
    scripts/bench.py seats      20 rounds of up to 40,000 peers of which some die and some lie (simulated, minutes)
    scripts/bench.py many       64 real peers on this machine, several to a process: do rounds lose anybody?
    scripts/bench.py poison     loss with poisoners among the peers, with and without the defence (an hour)
    scripts/bench.py liars      loss and credit when 30 % of the keys lie, through real rounds (simulated, minutes)
    scripts/bench.py recipe     GPT-JT's recipe in small, in a swarm of four, against causal only (about 20 minutes)
    scripts/bench.py finetune   right answers after a chat fine-tune, by three peers and by one process (half an hour)
    scripts/bench.py first-tune DATA   README's fine-tune with one and three real peers, beside PEFT (an hour)
    scripts/bench.py post-training DATA grpo|dpo   held-out scores after rewards or preferences, beside TRL (hours)
    scripts/bench.py first-minutes   seconds from a fresh clone to an exported model, with a recording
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
from benches.tuning import finetune, first_minutes, first_tune, recipe, speed_up

from swarm.host.program import guarded, start

BENCHES = {
    bench.NAME: bench
    for bench in (
        seats,
        count,
        post_training,
        loss, wan, traffic, rounds, join, churn, placement, pipeline, memory, objectives, recipe, codec, poison,
        overlap, crowd, many, large, text, finetune, first_minutes, first_tune, yardstick, step, shared_text, speed_up,
        throughput,
        gpu, large_base,
        soak, liars,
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
    names = parser.add_subparsers(dest="name", required=True)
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
        "commit": git("rev-parse", "HEAD") or "unknown", "changed": bool(git("status", "--porcelain")),
        "python": platform.python_version(), "torch": torch.__version__, "machine": platform.machine(),
        "kernel": platform.release(), "cores": os.cpu_count(), "load_before": os.getloadavg()[0],
    }


if __name__ == "__main__":
    start(main)
