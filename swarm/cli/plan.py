"""swarm plan: estimate a run's memory, traffic and speed before it starts.

For machines with 6, 8, 12 and 24 GB of GPU memory (or --memory): how many peers are enough, what each of them holds,
and what each sends over the whole run, compared with data parallelism; and how many peers the run can use. With lines
(--line, --topology) also the speed of the swarm and what limits it, how long rounds take, days, and cost. Memory is
planned as peers plan it for themselves. No weights are loaded, and no peer is asked.

    swarm plan --run gpt-jt
    swarm plan --run gpt-jt --line 40/100/30ms --gpu rtx-3090
    swarm plan --run my-run.yaml --topology home-asym --memory 16GB --flops 0.3T
"""

import argparse
import dataclasses
import itertools
import json
import math
import sys
from collections.abc import Sequence
from typing import Any

from swarm.config import ModelConfig, RunConfig, load_run
from swarm.errors import ConfigError
from swarm.host.presets import run_file
from swarm.host.program import CommandParser, guarded, import_quickly, print_wrapped
from swarm.plan.hardware import GIB, UTILIZATION, HardwareSpec, hardware_spec
from swarm.plan.report import DAY_S, format_plan
from swarm.units import format_bytes, parse_bytes, parse_count
lazy from swarm.averaging.state import outer_step
lazy from swarm.launch.model_details import planned_run
lazy from swarm.model.architecture import is_folder
lazy from swarm.model.source_config import with_file_config
lazy from swarm.plan.needs import (
    PUBLISHED_BYTES,
    PUBLISHED_DDP_BYTES,
    Costs,
    FewestMachines,
    MachineMemory,
    costs_of,
    ddp_bytes,
    fewest_machines,
    scaled_to,
    traffic_of,
    usual_rounds_per_day,
)
lazy from swarm.plan.outlook import RunForecast, describe_peers, forecast_run
lazy from swarm.plan.topology import LineTopology, parse_line, read_topology
lazy from swarm.train.memory.disk_needs import disk_needs
lazy from swarm.train.memory.memory_planner import HoldingPlan, planner_of

DEFAULT_MEMORY = ("6GB+28GB", "8GB+28GB", "12GB+28GB", "24GB+56GB")
"""GPU + main memory that a peer may use, on computers with 32 and 64 GB. A GPU sold as 6 GB has 6 GiB, of which its
context and the screen take about 0.4 GB."""
MAIN_MEMORY_BY_GPU = ((16, "28GB"), (24, "56GB"), (math.inf, "120GB"))
"""(upper bound on GPU memory in GB, main memory assumed for a peer with such a GPU)"""
SMALLEST_BYTES = 100_000_000
REPLICAS = 4
PRICE_KWH = 0.3
"""An assumption: about what homes in Europe pay, in euros"""
THIN_STEPS, THIN_BITS = 73, 2
"""Inner steps per round and bits per value that cost no quality in a fine-tune (four peers, 35 rounds)."""
KNOWN_SHAPES: dict[str, dict[str, Any]] = {
    "eleutherai/gpt-j-6b": {
        "model_type": "gptj", "n_layer": 28, "n_embd": 4096, "n_head": 16, "rotary_dim": 64, "n_positions": 2048,
        "vocab_size": 50400, "bos_token_id": 50256, "eos_token_id": 50256, "tie_word_embeddings": False,
    },
}  # fmt: skip
"""The model configs that need not be downloaded from the hub"""


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    result = plan(options)
    if options.json:
        print(json.dumps(result))
    else:
        print_wrapped("\n".join(format_plan(result, tables=options.tables)), sys.stdout)
    return 0


def plan(options: argparse.Namespace) -> dict[str, Any]:
    """Compute all figures of the plan, as plain data. Raises ConfigError."""
    check_plan_options(options)
    import_quickly(["swarm.plan.needs", "swarm.launch.model_details"])
    machines = machines_of(options)
    found = topology_of(options)
    replicas = options.replicas or min(REPLICAS, len(found) if found and len(found) > 1 else REPLICAS)
    found = found and found.first(replicas)
    run = with_known_shape(load_run(run_file(options.run)))
    run = dataclasses.replace(run, model=with_file_config(run.model))
    run = planned_run(run, run_file(options.run), lambda text: print_wrapped(f"note: {text}"))
    if found is not None and run.averaging.method.is_lockstep:
        raise ConfigError(
            "speed and rounds can be forecast for `local` runs only",
            why="a `sync` run waits for every round",
            do="leave out --line and --topology, or plan with averaging.mode: local",
        )
    as_written = run
    run = scaled_to(run, replicas)
    costs = costs_of(run)
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    planner = dataclasses.replace(planner, least_in_flight=options.microbatches)
    needs = [fewest_machines(planner, machine) for machine, _ in machines]

    def outlook(need: FewestMachines, computer: HardwareSpec, lines: LineTopology) -> dict[str, Any] | None:
        usual = describe_forecast(run, costs, need, computer, lines, options)
        if usual is None or not run.averaging.pace.follows_peers:
            return usual
        # a slow line makes rounds longer, and an adaptive run then needs more tokens
        slowed = scaled_to(as_written, replicas, round_tokens=usual["period_s"] * usual["tokens_per_s"] / replicas)
        return describe_forecast(slowed, costs_of(slowed), need, computer, lines, options)

    described_machines: list[dict[str, Any]] = [
        {**describe_machine(need, costs, replicas=replicas), "outlook": found and outlook(need, computer, found)}
        for need, (_, computer) in zip(needs, machines, strict=True)
    ]
    source = load_run(run_file(options.run)).model.source  # a known shape has replaced it
    downloads = source is not None and not is_folder(source)
    for need, machine in zip(needs, described_machines, strict=True):
        for holding, peer in zip(need.holding_plans, machine["peers"], strict=True):
            peer.update(_describe_disk(holding, costs, machine["outlook"], replicas=replicas, downloads=downloads))
    cuts = itertools.accumulate((size.num_blocks for size in planner.sizes), initial=0)
    return {
        "run": run.name, "fragments": run.fragments, "replicas": replicas, "tokens": costs.total_tokens,
        "fragment_layers": [list(span) for span in itertools.pairwise(cuts)],
        "trained_parameters": costs.parameters, "adapters": run.model.lora is not None, "rounds": costs.rounds,
        "forward_bytes_per_token": costs.forward_bytes, "back_bytes_per_token": costs.back_bytes,
        "round_bytes": sum(costs.round_bytes), "lines": describe_topology(found) if found else "",
        "prices": {"kwh": options.price_kwh, "gpu_hour": options.price_gpu_hour},
        "ddp_bytes": ddp_bytes(costs, replicas=replicas),
        "published": {"ddp_bytes": PUBLISHED_DDP_BYTES, "bytes": PUBLISHED_BYTES},
        "comparison": compare_traffic(run, costs, described_machines, replicas=replicas),
        "machines": described_machines,
        "peers": describe_peers(
            as_written, lines=found, round_bytes=costs.round_bytes, round_values=costs.round_values,
            buffers=outer_step.num_buffers(run),
        ),
    }  # fmt: skip


def check_plan_options(options: argparse.Namespace) -> None:
    """Raise ConfigError for options that are invalid for any run."""
    if options.replicas is not None and options.replicas < 1:
        raise ConfigError("--replicas must be 1 or more", why=f"got {options.replicas}")
    if options.line and options.topology:
        raise ConfigError("--line and --topology cannot be used together", do="leave one of them out")
    if options.gpu and options.memory and len(options.gpu) > 1:
        raise ConfigError(
            "--memory cannot be used with several GPUs", why="each --gpu has its own memory", do="leave --memory out"
        )
    for name in ("price_kwh", "price_gpu_hour"):
        if not 0 <= getattr(options, name) < math.inf:
            raise ConfigError(f"--{name.replace('_', '-')} must not be negative", why=f"got {getattr(options, name)}")
    if not 0 < options.cores < math.inf:
        raise ConfigError("--cores must be over 0", why=f"got {options.cores}")


def machines_of(options: argparse.Namespace) -> list[tuple[MachineMemory, HardwareSpec]]:
    """The memory and hardware of each kind of machine that is asked for. Raises ConfigError."""
    flops = None if options.flops is None else flops_of(options.flops)
    gpus = options.gpu or [None]

    def one(machine: MachineMemory, gpu: str | None) -> tuple[MachineMemory, HardwareSpec]:
        return machine, hardware_spec(
            gpu, gpu_bytes=machine.gpu_bytes, flops=flops, utilization=options.utilisation, watts=options.watts
        )

    if options.gpu and not options.memory:
        return [one(machine_with(gpu), gpu) for gpu in gpus]
    return [one(parse_machine(text), gpus[0]) for text in options.memory or DEFAULT_MEMORY]


def machine_with(gpu: str) -> MachineMemory:
    """The memory of a typical computer with this GPU. Raises ConfigError."""
    size = hardware_spec(gpu, gpu_bytes=0).gpu_bytes // GIB
    beside = next(main for most, main in MAIN_MEMORY_BY_GPU if size <= most)
    return parse_machine(f"{size}GB+{beside}")


def flops_of(text: str) -> float:
    """Parse a speed in FLOP/s. "20T" -> 2e13. Raises ConfigError."""
    try:
        return float(parse_count(text))
    except ValueError as error:
        why = str(error)
        do = "write 20T for 20 TFLOP/s, for example"
        raise ConfigError(f"--flops {text} is not valid", why=why, do=do) from None


def topology_of(options: argparse.Namespace) -> LineTopology | None:
    """The lines of --line or --topology; None where neither is given. Raises ConfigError."""
    if options.topology:
        return read_topology(options.topology)
    if not options.line:
        return None
    parsed = [parse_line(text) for text in options.line]
    return LineTopology(
        tuple(dataclasses.replace(line, name=f"{line.name} ({index + 1})") for index, line in enumerate(parsed))
    )


def describe_topology(found: LineTopology) -> str:
    kinds = dict.fromkeys(
        f"{line.up_bits_per_s / 1e6:g} up, {line.down_bits_per_s / 1e6:g} down" for line in found.lines
    )
    rtts = sorted({round(2e3 * found.latency_s(a, b)) for a in found.lines for b in found.lines if a is not b})
    apart = f", {rtts[0]}" + (f" to {rtts[-1]}" if len(rtts) > 1 else "") + " ms round trip" if rtts else ""
    return f"lines of {'; '.join(kinds)} Mbit/s{apart}" + (f" ({found.name})" if found.name else "")


def with_known_shape(run: RunConfig) -> RunConfig:
    """The run with its model's config written out where it is known, so that a plan works without the hub."""
    shape = KNOWN_SHAPES.get((run.model.source or "").lower())
    if shape is None:
        return run
    return dataclasses.replace(run, model=ModelConfig(config=shape, lora=run.model.lora))


def parse_machine(text: str) -> MachineMemory:
    """Parse a value of --memory. "6GB+12GB" is GPU and main memory; "16GB" is the main memory of a machine without a
    GPU. Raises ConfigError."""
    gpu, plus, main = text.rpartition("+")
    try:
        sizes = parse_bytes(gpu) if plus else 0, parse_bytes(main)
    except ValueError as error:
        raise ConfigError(
            f"--memory {text} is not valid",
            why=str(error),
            do="give GPU+main memory, such as 6GB+12GB, or main memory alone for a peer without a GPU, such as 16GB",
        ) from None
    if min(sizes[not plus :]) < SMALLEST_BYTES:
        raise ConfigError(
            f"--memory {text} is too small",
            why=f"the program itself takes {format_bytes(750_000_000)}",
            do="give a unit, as in 6GB+12GB",
        )
    name = f"{format_bytes(sizes[0])} GPU, {format_bytes(sizes[1])} main" if plus else f"CPU, {format_bytes(sizes[1])}"
    return MachineMemory(name, sizes[1], sizes[0])


def describe_machine(need: FewestMachines, costs: Costs, *, replicas: int) -> dict[str, Any]:
    peers = []
    for holding in need.holding_plans:
        traffic = traffic_of(costs, holding.fragment_span, replicas=replicas)
        peers.append({
            "fragments": list(holding.fragment_span), "settings": holding.planner.memory_mode.description,
            "in_flight": holding.slots, "whole_in_flight": holding.max_in_flight,
            "layers": [sum(one.num_blocks for one in holding.planner.sizes[:cut]) for cut in holding.fragment_span],
            "gpu_bytes": holding.memory_plan.gpu_bytes, "main_bytes": holding.memory_plan.main_bytes,
            "table": holding.memory_plan.table(),
            "averaging_bytes": traffic.averaging_bytes, "pipeline_bytes": traffic.pipeline_bytes,
            "sent_bytes": traffic.total_bytes,
        })  # fmt: skip
    return {
        "machine": need.machine.name, "main_bytes": need.machine.main_bytes, "gpu_bytes": need.machine.gpu_bytes,
        "peers": peers, "too_large": list(need.too_large), "short_of": need.too_large_table,
    }  # fmt: skip


def _describe_disk(
    holding: HoldingPlan, costs: Costs, outlook: dict[str, Any] | None, *, replicas: int, downloads: bool
) -> dict[str, int]:
    """Without an `outlook`, rounds are as frequent as a usual home line allows."""
    run = holding.planner.run
    if outlook:
        rounds = DAY_S / outlook["period_s"]
        days = outlook["seconds"] / DAY_S
    else:
        rounds = usual_rounds_per_day(run, sum(costs.round_bytes[slice(*holding.fragment_span)]))
        days = costs.rounds / rounds
    needs = disk_needs(run, holding, downloads=downloads, rounds_per_day=rounds, run_days=days, num_peers=replicas)
    return {
        "disk_bytes": needs.total_bytes,
        "download_bytes": needs.download_bytes,
        "daily_written_bytes": needs.daily_bytes,
    }


def describe_forecast(
    run: RunConfig,
    costs: Costs,
    need: FewestMachines,
    computer: HardwareSpec,
    found: LineTopology,
    options: argparse.Namespace,
) -> dict[str, Any] | None:
    """The forecast as plain data; None if such machines alone cannot hold the model. `found`: one line per chain."""
    if need.too_large or not need.holding_plans:
        return None

    def forecast(hardware: HardwareSpec) -> RunForecast:
        buffers = outer_step.num_buffers(run)
        plans = need.holding_plans
        return forecast_run(costs, plans, hardware, found, run.averaging, buffers=buffers, cores=options.cores)

    result = forecast(computer)
    slowest = min(result.chains, key=lambda chain: chain.tokens_per_s)
    longest = max(result.rounds, key=lambda one: one.total_s)
    fullest = min(need.holding_plans, key=lambda holding: holding.slots)
    halved = need.holding_plans[0].planner.memory_mode.uses_bf16
    at_best = None
    if computer.at_best is not None:
        best = forecast(computer.at_best)
        at_best = {
            "flop_per_s": computer.at_best.flop_per_s(halved=halved),
            **{key: getattr(best, key) for key in ("tokens_per_s", "period_s", "num_rounds", "seconds", "kwh")},
        }
    return {
        "machines": result.machines, "computer": computer.name, "flop_per_s": computer.flop_per_s(halved=halved),
        "watts": computer.watts, "tokens_per_s": result.tokens_per_s,
        "chains": [{"tokens_per_s": chain.tokens_per_s, "bound_by": chain.bound_by} for chain in result.chains],
        "bound_by": slowest.bound_by, "least_in_flight": fullest.slots, "in_flight": slowest.in_flight,
        **{
            f"{what}_tokens_per_s": _finite(sum(getattr(chain, what) for chain in result.chains))
            for what in ("computing", "line", "memory")
        },
        "rounds": [{"seconds": one.total_s, **dataclasses.asdict(one)} for one in result.rounds],
        "round_s": longest.total_s, "sending_s": longest.sending_s, "wire_bytes": longest.wire_bytes,
        "due_s": result.due_s, "wanted_s": result.wanted_s, "period_s": result.period_s,
        "num_rounds": result.num_rounds, "opened_by_time": result.opened_by_time, "round_share": result.round_share,
        "core_share": result.core_share, "hidden": result.hidden, "sent_bytes": result.sent_bytes,
        "seconds": result.seconds, "kwh": result.kwh, "at_best": at_best,
        "electricity": result.price(per_kwh=options.price_kwh), "rent": result.price(per_hour=options.price_gpu_hour),
    }  # fmt: skip


def compare_traffic(
    run: RunConfig, costs: Costs, machines: Sequence[dict[str, Any]], *, replicas: int
) -> list[dict[str, Any]]:
    """Bytes sent and what data parallelism would send: of GPT-JT as published, of this run, and of this run with the
    fewest rounds and bits that are known to cost no quality."""
    ddp = ddp_bytes(costs, replicas=replicas)
    whole = (0, run.fragments)
    rows = [("GPT-JT, as published", PUBLISHED_BYTES, PUBLISHED_DDP_BYTES)] if run.name.startswith("gpt-jt") else []
    rows.append(("this run: rounds of all fragments", traffic_of(costs, whole, replicas=replicas).averaging_bytes, ddp))
    if not run.averaging.method.is_exact and run.averaging.bits > THIN_BITS:
        thin = costs_of(
            dataclasses.replace(
                run,
                averaging=dataclasses.replace(
                    run.averaging,
                    bits=THIN_BITS,
                    tokens_per_round=THIN_STEPS * replicas * costs.step_tokens,
                    first_round_tokens=0,
                    ramp_tokens=0,
                ),
            )
        )
        what = f"  with {THIN_BITS} bits, every {THIN_STEPS} steps of each peer"
        rows.append((what, traffic_of(thin, whole, replicas=replicas).averaging_bytes, ddp))
    for machine in machines:
        if len(machine["peers"]) > 1 and not machine["too_large"]:
            sent = max(peer["sent_bytes"] for peer in machine["peers"])
            rows.append((f"  rounds and stages, {machine['machine']}", sent, ddp))
    return [
        {"what": what, "bytes": sent, "ddp_bytes": plain, "times_less": plain / sent if sent else None}
        for what, sent, plain in rows
    ]  # fmt: skip


def _finite(value: float) -> float | None:
    """None for infinity, which JSON does not have."""
    return value if math.isfinite(value) else None


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("plan", __doc__)
    add = parser.add_argument
    add("--run", metavar="FILE", help="run config: a YAML file, or a preset such as gpt-jt (demo)")
    add(
        "--memory",
        nargs="+",
        metavar="SIZE",
        help="kinds of machines: GPU+main memory that a peer may use, such as 6GB+12GB, or main memory alone for a "
        f"peer without a GPU, such as 16GB (default: {' '.join(DEFAULT_MEMORY)})",
    )
    add("--replicas", type=int, metavar="N", help="peers that hold each fragment (4, or as many as there are lines)")
    add(
        "--microbatches",
        type=int,
        choices=(1, 2, 4, 8, 16, 32),
        default=1,
        metavar="N",
        help="microbatches that a stage keeps whole: more need more machines, which recompute less (1)",
    )
    add(
        "--line",
        action="append",
        metavar="UP/DOWN/RTT",
        help="a connection, such as 20/100/30ms: Mbit/s up and down, and the round-trip time to another peer. "
        "Give it once for all peers, or once for each peer of a fragment",
    )
    add("--topology", metavar="NAME", help="lines from a topology of the WAN lab, a preset (home-100) or a file")
    add("--gpu", nargs="+", metavar="NAME", help="GPU of the machines, such as rtx-3060 (default: by memory)")
    add("--flops", metavar="F", help="FLOP/s that a machine reaches in training, such as 20T (default: by GPU)")
    add(
        "--utilisation",
        type=float,
        default=UTILIZATION,
        metavar="U",
        help=f"share of its peak rate that a GPU reaches in training ({UTILIZATION})",
    )
    add("--cores", type=float, default=1.0, help="CPU cores that a peer has for its rounds (1)")
    add("--watts", type=float, help="power that a machine draws (default: the GPU's limit and 100 W)")
    add("--price-kwh", type=float, default=PRICE_KWH, metavar="P", help=f"price of a kWh of electricity ({PRICE_KWH})")
    add("--price-gpu-hour", type=float, default=0.0, metavar="P", help="price of a rented machine for an hour (0)")
    add("--tables", action="store_true", help="show a breakdown of each peer's memory")
    add("--json", action="store_true", help="print everything as one JSON object")
    return parser
