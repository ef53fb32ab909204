"""Rounds of a GPT-J with 300 M parameters between two peers, measured as in round.py, and peak memory against the plan.

Each peer holds the whole model within `--max-memory`, and trains tiny batches throughout. Fragments take turns, so a
round of the model is one round of each.
"""

from __future__ import annotations

import argparse
from typing import Any

from benches import options as common
from benches import table as tables
from benches.commands import peak_bytes
from benches.labpeer import Peer
from benches.labrun import LabSwarm
from benches.systems import SYSTEMS, Setup

from experiments.links.round import expected, shaped, time_rounds
from experiments.links.traffic import parameters_of
from experiments.stages.memory import planned_bytes
from swarm.units import format_bytes

PEERS = 2
SHAPE = {"n_layer": 24, "n_embd": 1024, "n_head": 16, "rotary_dim": 64}
QUICK_SHAPE = {"n_layer": 4, "n_embd": 64, "n_head": 4, "rotary_dim": 16}
PAUSE_S, QUICK_PAUSE_S = 60.0, 5.0
"""between two rounds of a fragment"""
DROPPED = 1
"""Warm-up rounds of each fragment, in which connections are still opening"""
PATIENCE_S = 900.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_places(parser, topologies=["home-100"], peers=[PEERS])
    common.add_run(parser)
    parser.add_argument("--max-memory", default="10GB", help="of each peer (10GB)")
    parser.add_argument("--fragments", type=int, default=8, help="of the model (8)")
    parser.add_argument("--rounds", type=int, default=2, help=f"of each that count, after the first {DROPPED} (2)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.quick:
        options.max_memory, options.fragments, options.rounds = "2GB", 2, 1
    shape, pause_s = (QUICK_SHAPE, QUICK_PAUSE_S) if options.quick else (SHAPE, PAUSE_S)
    run = shaped(common.run_of(options), shape, options.fragments, max_round_s=pause_s)
    rows, flags, kept = [], ("--max-memory", options.max_memory), slice(DROPPED, DROPPED + options.rounds)
    for name, topology, numbers in common.places(options):
        for count in numbers:
            with common.workspace() as folder, common.lab(topology) as lab:
                setup = Setup(common.write(run, folder / "bench.yaml"), count, None, folder, run.seed, flags)
                with LabSwarm(lab, SYSTEMS[common.OURS], setup) as swarm:
                    found = time_rounds(swarm, run.fragments, kept, timeout_s=PATIENCE_S)
                    rows.append(
                        {
                            "topology": name,
                            "peers": count,
                            **expected(lab, run, count),
                            "seconds": tables.spread([sum(s for s, _ in each) for each in zip(*found, strict=True)]),
                            "memory": [memory(peer) for peer in swarm.peers.values()],
                        }
                    )
    return {"parameters": parameters_of(run), "fragments": run.fragments, "rounds": options.rounds, "rows": rows}


def memory(peer: Peer) -> dict[str, Any]:
    """A peer's planned and peak memory."""
    told = next(event["text"] for _, event in peer.of("check") if event["name"] == "memory")
    return {"plan": planned_bytes(told), "peak": peak_bytes(peer.process.pid), "table": told}


def table(result: dict[str, Any]) -> str:
    header = [
        "topology",
        "peers",
        "encoded, MB",
        "bound, s",
        "foretold, s",
        "a round of the model, s",
        "memory: plan",
        "peak",
    ]
    rows = [
        [
            row["topology"],
            row["peers"],
            f"{row['encoded_bytes'] / 1e6:.0f}",
            f"{row['bound_s']:.1f}",
            f"{row['foretold_s']:.1f}",
            tables.shown(row["seconds"], digits=1),
            ", ".join(format_bytes(one["plan"]) for one in row["memory"]),
            ", ".join(format_bytes(one["peak"]) for one in row["memory"]),
        ]
        for row in result["rows"]
    ]
    return "\n".join(
        [
            tables.markdown(header, rows),
            "",
            f"{result['parameters'] / 1e6:.0f} M parameters in {result['fragments']} fragments, one after the other;"
            f" {result['rounds']} rounds of each",
        ]
    )
