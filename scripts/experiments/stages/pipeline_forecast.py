"""Checks the forecast of `swarm plan` for GPT-JT on RTX 3090 with a scale model of one pipeline.

Real peers in the lab train a small model, one block for each stage. Each has the limits on microbatches that the plan
gives its stage. Every pass is computed, also a repeated one, and is padded to the planned time. Times and lines are
scaled so that a microbatch's computing, transfer and delay keep their proportions. There are no rounds.
"""

from __future__ import annotations

import argparse
import statistics
from dataclasses import replace
from typing import Any

from benches import options as common
from benches import table as tables
from benches.labrun import LabSwarm
from benches.systems import Setup
from benches.systems.stages import Stages, StageSpec
from wanlab.topology import load

from experiments.stages.pipeline_speed import more_hosts, wide_run
from swarm.cli.plan import machine_with, with_known_shape
from swarm.config import load_run
from swarm.forecast.hardware import KNOWN_GPUS
from swarm.forecast.needs import Costs, costs_of, fewest_machines
from swarm.forecast.outlook import forecast_run
from swarm.forecast.topology import LineTopology, parse_line
from swarm.host.presets import run_file
from swarm.train.holding.plan.memory_planner import HoldingPlan, planner_of

GPU = KNOWN_GPUS["rtx-3090"]
HIDDEN = 256
"""Makes a message large enough to be paced as a steady stream, like those of the real model"""
MICROBATCH_S = 1.25
"""Time is scaled so that the forecast is one microbatch in this time"""
WARM_UP, MEASURED = 20, 48
"""Microbatches"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    lines = ["1000/1000/30ms", "20/100/30ms"]
    parser.add_argument("--lines", nargs="+", default=lines, metavar="LINE", help=f"forecast: ({' '.join(lines)})")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    run = with_known_shape(load_run(run_file("gpt-jt")))
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    plans = fewest_machines(planner, machine_with(GPU.name)).holding_plans
    lines = options.lines[:1] if options.quick else options.lines
    return {"rows": [measure_line(options, costs_of(run), plans, line) for line in lines]}


def measure_line(
    options: argparse.Namespace, costs: Costs, plans: tuple[HoldingPlan, ...], text: str
) -> dict[str, Any]:
    line = parse_line(text)
    [chain] = forecast_run(costs, plans, GPU, LineTopology((line,)), plans[0].planner.run.averaging, buffers=0).chains
    run = wide_run(common.run_of(options), len(plans), hidden=HIDDEN, length=32, sequences=128)
    small = costs_of(run)
    faster = costs.microbatch_tokens / chain.tokens_per_s / MICROBATCH_S
    smaller = costs.microbatch_tokens * costs.forward_bytes / (small.microbatch_tokens * small.forward_bytes)
    scaled = {
        "up_bits_per_s": line.up_bits_per_s * faster / smaller,
        "down_bits_per_s": line.down_bits_per_s * faster / smaller,
        "latency_s": line.latency_s / faster,
    }
    topology = more_hosts(load("home-asym"), len(plans))
    topology = replace(topology, hosts=tuple(replace(host, **scaled) for host in topology.hosts))
    specs = []
    for index, plan in enumerate(plans):
        passes = costs.passes + plan.planner.memory_mode.recompute
        flop = passes * costs.microbatch_tokens * sum(costs.forward_flop[slice(*plan.fragment_span)])
        service_s = flop / GPU.flop_per_s(halved=True) / faster
        specs.append(StageSpec((index, index + 1), service_s, (plan.max_in_flight, plan.overflow)))
    first, last = (1, 5) if options.quick else (WARM_UP, WARM_UP + MEASURED)
    with common.workspace() as folder, common.lab(topology) as lab:
        setup = Setup(common.write(run, folder / "bench.yaml"), len(specs), None, folder / "swarm", run.seed)
        with LabSwarm(lab, Stages(specs, emulate=False), setup) as swarm:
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
