"""Checks the forecast of `swarm plan` for GPT-JT on RTX 3090 with a scale model of one pipeline.

Real peers in the lab train a small model, one block for each stage. Each has the limits on microbatches that the plan
gives its stage. Every pass is computed, also a repeated one, and is padded to the planned time. Times and lines are
scaled so that a microbatch's computing, transfer and delay keep their proportions. There are no rounds.
"""

import argparse
import json
import statistics
import string
from dataclasses import replace
from typing import Any

from wanlab.topology import load

from benches import options as common
from benches import table as tables
from benches.labrun import LabSwarm
from swarm.cli.plan import parse_machine, with_known_shape
from swarm.config import RunConfig, canonical_json, load_run, run_from_dict
from swarm.host.presets import run_file
from swarm.plan.hardware import KNOWN_GPUS
from swarm.plan.needs import Costs, costs_of, fewest_machines
from swarm.plan.outlook import forecast_run
from swarm.plan.topology import LineTopology, parse_line
from swarm.train.memory.memory_planner import HoldingPlan, planner_of

NAME, HELP = "pipeline", "the speed that `swarm plan` expects of GPT-JT's stages, against a scale model (root)"
GPU = KNOWN_GPUS["rtx-3090"]
MACHINE = "24GB+8GB"
"""With more main memory, fewer machines would hold the model with CPU offloading, instead of four stages"""
HIDDEN = 256
"""Makes a message large enough to be paced as a steady stream, like those of the real model"""
MICROBATCH_S = 1.25
"""Time is scaled so that the forecast is one microbatch in this time"""
WARM_UP, MEASURED = 20, 48
"""Microbatches"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    lines = ["1000/1000/30ms", "20/100/30ms"]
    parser.add_argument("--lines", nargs="+", default=lines, metavar="LINE", help=f"({' '.join(lines)})")
    parser.add_argument("--part", choices=["forecast"], help="what to measure")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    run = with_known_shape(load_run(run_file("gpt-jt")))
    plans = stages_of(run)
    lines = options.lines[:1] if options.quick else options.lines
    return {"rows": [measure_line(options, costs_of(run), plans, line) for line in lines]}


def stages_of(run: RunConfig) -> tuple[HoldingPlan, ...]:
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    return fewest_machines(planner, parse_machine(MACHINE)).holding_plans


def measure_line(
    options: argparse.Namespace, costs: Costs, plans: tuple[HoldingPlan, ...], text: str
) -> dict[str, Any]:
    line = parse_line(text)
    [chain] = forecast_run(costs, plans, GPU, LineTopology((line,)), plans[0].planner.run.averaging, buffers=0).chains
    run = scale_model(len(plans))
    small = costs_of(run)
    faster = costs.microbatch_tokens / chain.tokens_per_s / MICROBATCH_S
    smaller = costs.microbatch_tokens * costs.forward_bytes / (small.microbatch_tokens * small.forward_bytes)
    scaled = {
        "up_bits_per_s": line.up_bits_per_s * faster / smaller,
        "down_bits_per_s": line.down_bits_per_s * faster / smaller,
        "latency_s": line.latency_s / faster,
    }
    topology = load("home-asym")
    hosts = (replace(topology.hosts[0], name=name, **scaled) for name in string.ascii_lowercase[: len(plans)])
    topology = replace(topology, hosts=tuple(hosts))
    programs = []
    for index, plan in enumerate(plans):
        passes = costs.passes + plan.planner.memory_mode.recompute
        flop = passes * costs.microbatch_tokens * sum(costs.forward_flop[slice(*plan.fragment_span)])
        service_s = flop / GPU.flop_per_s(halved=True) / faster
        program = ["-m", "benches.pipeline.padded_peer", *map(str, (service_s, plan.max_in_flight, plan.overflow))]
        programs.append([*program, "--fragments", f"{index}:{index + 1}", "--spare-disk", "0"])
    first, last = (1, 5) if options.quick else (WARM_UP, WARM_UP + MEASURED)
    with (
        common.workspace() as folder,
        common.lab(topology) as lab,
        LabSwarm(lab, common.write(run, folder / "bench.yaml"), folder, programs) as swarm,
    ):
        swarm.start_all()
        origin = swarm.peers[0]
        swarm.wait(lambda: len(origin.of("done")) > last, timeout_s=600, what=f"{last} microbatches")
    done = [event for _, event in origin.of("done")][first : last + 1]
    # microbatches end in bursts, so the first and the last time alone would be noisy
    each_s = statistics.linear_regression(range(len(done)), [event["at"] for event in done]).slope
    return {
        "line": text,
        "bound_by": chain.bound_by,
        "forecast": chain.tokens_per_s,
        "measured": costs.microbatch_tokens / (each_s * faster),
        "one_machine": GPU.flop_per_s(halved=True) / (costs.passes * sum(costs.forward_flop)),
        "in_flight": statistics.median(event["credit"] for event in done),
    }


def scale_model(num_stages: int) -> RunConfig:
    """A run without rounds, whose model is small except for the width of its activations."""
    document = json.loads(canonical_json(load_run(run_file("bench"))))
    document["model"]["config"] |= {"n_layer": num_stages, "n_embd": HIDDEN, "n_head": 8, "n_inner": 16}
    document |= {"fragments": num_stages, "name": "stages", "initial_digests": []}
    document["train"] |= {"sequence_length": 32, "batch_sequences": 128, "total_tokens": common.ENDLESS_TOKENS}
    document["averaging"] |= {"tokens_per_round": common.ENDLESS_TOKENS, "max_round_s": 86_400.0}
    return run_from_dict(document, origin="the benchmark's run")


def table(result: dict[str, Any]) -> str:
    header = ["line", "bound by", "forecast, tokens/s", "measured", "ratio", "times one large machine", "in flight"]
    rows = [
        [
            row["line"],
            row["bound_by"],
            f"{row['forecast']:.0f}",
            f"{row['measured']:.0f}",
            f"{row['measured'] / row['forecast']:.2f}",
            f"{row['measured'] / row['one_machine']:.2f}",
            f"{row['in_flight']:.0f}",
        ]
        for row in result["rows"]
    ]
    return tables.markdown(header, rows)
