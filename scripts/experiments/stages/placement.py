"""Efficiency of placement rules while peers come and go, simulated with swarm's own functions (placement_swarm.py).

Efficiency is the optimal flow through the served stages, divided by the flow if the compute of all live peers were
spread evenly. A gap is time in which some fragment has no holder. All rules see the same peers for a seed.

    churn-16    16 peers that stay for 1 h on average
    churn-48    48 peers, 2 h
    steady-16   16 permanent peers whose measured speeds vary by 20 % every minute, so moves are needless
    steady-48   the same with 48 peers
    many        10,000 peers, 2 h, and the cost of a decision
"""

from __future__ import annotations

import argparse
import statistics
import time
from dataclasses import asdict, replace
from typing import Any

import numpy as np
from benches import table as tables

from experiments.stages.placement_rules import RULES
from experiments.stages.placement_swarm import Swarm, Trace
from swarm.placement.placement import choose_stage
from swarm.placement.placement_snapshot import PlacementSnapshot

FOREVER_S = float("inf")
CASES = {
    "churn-16": Trace(16, 3600.0, hours=8.0),
    "churn-48": Trace(48, 7200.0, hours=5.0),
    "steady-16": Trace(16, FOREVER_S, hours=12.0, noise=0.2),
    "steady-48": Trace(48, FOREVER_S, hours=4.0, noise=0.2),
    "many": Trace(10_000, 7200.0, hours=0.2, warm_hours=0.1, refresh_s=10.0, sample_s=30.0),
}
ONLY_OURS = ("many",)
"""Petals' rule simulates all peers for each decision, which takes hours at 10,000 peers"""
QUICK_HOURS = 0.5
TIMED = 50


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--case", nargs="+", default=list(CASES), choices=CASES, help="what happens (everything)")
    parser.add_argument("--rule", nargs="+", default=list(RULES), choices=RULES, help="who decides (all)")
    parser.add_argument("--seeds", type=int, default=3, help="how often, with other lives and classes (3; 1 of `many`)")
    parser.add_argument("--hours", type=float, metavar="H", help="that are simulated and measured, after a warm-up")
    parser.add_argument("--peers", type=int, metavar="N", help="instead of the case's number")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    rows = []
    for case in options.case:
        trace = trace_of(case, options)
        seeds = 1 if options.quick or case in ONLY_OURS else options.seeds
        for rule in options.rule:
            if case in ONLY_OURS and rule != "ours":
                continue
            began = time.monotonic()
            runs = [Swarm(RULES[rule], trace, seed=seed).run() for seed in range(seeds)]
            row = {"case": case, "rule": RULES[rule].name, "trace": shown(trace), "figures": tables.spreads(runs)}
            rows.append(row | {"seconds": round(time.monotonic() - began, 1)})
            print(line(row), flush=True)
    return {
        "rows": rows,
        "decision_ms": {
            str(count): decision_ms(count)
            for count in sorted({trace_of(case, options).num_peers for case in options.case})
        },
    }


def trace_of(case: str, options: argparse.Namespace) -> Trace:
    trace = CASES[case]
    if options.quick:
        trace = replace(trace, hours=QUICK_HOURS, warm_hours=0.25, num_peers=min(trace.num_peers, 200))
    if options.hours:
        trace = replace(trace, hours=options.hours)
    return replace(trace, num_peers=options.peers) if options.peers else trace


def shown(trace: Trace) -> dict[str, Any]:
    """JSON has no infinity."""
    return asdict(trace) | {"lifetime_s": trace.lifetime_s if np.isfinite(trace.lifetime_s) else None}


def decision_ms(num_peers: int) -> dict[str, float]:
    """CPU milliseconds to take a snapshot of the peers, and to place one of them."""
    founders = Swarm(RULES["ours"], Trace(num_peers, FOREVER_S, hours=1.0), seed=0)
    founders.found()
    entries = [peer.entry() for peer in founders.peers.values()]
    began = time.process_time()
    snapshot = PlacementSnapshot(entries, founders.fragments)
    made = time.process_time()
    choose_stage(snapshot, entries[0])  # the first one also finds the prices
    times = [made]
    for entry in entries[1 : 1 + TIMED]:
        choose_stage(snapshot, entry)
        times.append(time.process_time())
    each = [later - earlier for earlier, later in zip(times[1:], times[2:], strict=False)]
    return {
        "snapshot": round(1e3 * (made - began), 3),
        "first": round(1e3 * (times[1] - made), 3),
        "each": round(1e3 * statistics.median(each), 3),
    }


def line(row: dict[str, Any]) -> str:
    figures = row["figures"]
    return (
        f"{row['case']}, {row['rule']}: efficiency {tables.shown(figures['efficiency'], digits=3)}, "
        f"gap {tables.shown(figures['gap'], scale=100)} %"
    )


def table(result: dict[str, Any]) -> str:
    header = ["case", "rule", "efficiency", "worst decile", "gap, %", "moves/h", "moves/peer-day", "loads/peer-h"]
    rows = []
    for row in result["rows"]:
        figures = row["figures"]
        rows.append(
            [
                row["case"],
                row["rule"],
                tables.shown(figures["efficiency"], digits=3),
                tables.shown(figures["worst_decile"], digits=3),
                tables.shown(figures["gap"], scale=100),
                tables.shown(figures["moves_per_h"], digits=1),
                tables.shown(figures["moves_per_peer_day"]),
                tables.shown(figures["loads_per_peer_h"], digits=1),
            ]
        )
    costs = [
        f"{count} peers: a snapshot {ms['snapshot']:.1f} ms, then a peer's place {ms['each']:.1f} ms"
        for count, ms in result["decision_ms"].items()
    ]
    legend = "efficiency: optimal flow over all compute; loads: of fragments"
    return "\n".join([tables.markdown(header, rows), "", legend, *costs])
