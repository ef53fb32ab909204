"""Rounds of a model of 300 M parameters between two peers: seconds against what the lines allow and what the plan
foretells (as benches/links/round.py, which has one small fragment), and the peers' peak of memory against their plan.

GPT-J's shape, random weights. Each peer has the whole model within `--max-memory`, and chooses itself how sparing it
has to be. Fragments take turns; a round of the model is one of each. Inner steps are of a few tokens, and never rest.
"""

from __future__ import annotations

import argparse
import os
from typing import Any

from benches import options as common
from benches import table as tables
from benches.labpeer import Peer
from benches.labrun import LabSwarm
from benches.links.round import LATE_S, TINY, bound, encoded_bytes, foretold, whole_rounds
from benches.stages.memory import peak_bytes, planned_bytes
from benches.systems import Setup
from benches.systems.ours import Ours
from swarm.config import RunConfig
from swarm.units import format_bytes

NAME = "large"
HELP = "rounds of 300 M parameters between two peers: seconds and memory"

PEERS = 2
SHAPE = {"n_layer": 24, "n_embd": 1024, "n_head": 16, "rotary_dim": 64}
QUICK_SHAPE = {"n_layer": 4, "n_embd": 64, "n_head": 4, "rotary_dim": 16}
PAUSE_S, QUICK_PAUSE_S = 60.0, 5.0
"""between two rounds of a fragment"""
DROPPED = 1
"""the first round of each fragment, for which connections have yet to open up"""
PATIENCE_S = 900.0


class Limited(Ours):
    """Peers that may take so much memory."""

    def __init__(self, max_memory: str) -> None:
        self._max_memory = max_memory

    def command(self, setup: Setup, number: int, ips: list[str], join: list[str]) -> list[str]:
        return [*super().command(setup, number, ips, join), "--max-memory", self._max_memory]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_places(parser, topologies=["home-100"], peers=[PEERS])
    common.add_run(parser)
    parser.add_argument("--max-memory", default="10GB", help="of each peer (10GB)")
    parser.add_argument("--fragments", type=int, default=8, help="of the model (8)")
    parser.add_argument("--rounds", type=int, default=2, help=f"of each that count, after the first {DROPPED} (2)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.quick:
        options.max_memory, options.fragments, options.rounds = "2GB", 2, 1
    run = shaped(common.run_of(options), options.fragments, quick=options.quick)
    rows = []
    with common.workspace() as folder:
        for name, topology, numbers in common.places(options):
            for count in numbers:
                place = folder / f"{name}-{count}"
                setup = Setup(common.write(run, place / "bench.yaml"), count, None, place, run.seed)
                with common.lab(topology) as lab, LabSwarm(lab, Limited(options.max_memory), setup) as swarm:
                    hosts, cores = lab.hosts[:count], (os.cpu_count() or 1) / count
                    found = _rounds(swarm, run.fragments, DROPPED + options.rounds)
                    rows.append({
                        "topology": name, "peers": count, "encoded_bytes": encoded_bytes(run),
                        "bound_s": bound(topology, hosts, encoded_bytes(run), rounds=run.fragments),
                        "foretold_s": foretold(topology, hosts, run, cores=cores),
                        "seconds": tables.spread([sum(each) for each in zip(*found, strict=True)]),
                        "memory": [memory(peer) for peer in swarm.peers.values()],
                    })
    return {"parameters": parameters(run), "fragments": run.fragments, "rounds": options.rounds, "rows": rows}


def shaped(run: RunConfig, fragments: int, *, quick: bool) -> RunConfig:
    averaging = {"tokens_per_round": 10**9, "max_round_s": QUICK_PAUSE_S if quick else PAUSE_S, "mode": "local"}
    config = {**(run.model.config or {}), **(QUICK_SHAPE if quick else SHAPE), "model_type": "gptj"}
    return common.changed(
        run, {"model": {"config": config}, "fragments": fragments, "train": TINY, "averaging": averaging}
    )


def parameters(run: RunConfig) -> int:
    from swarm.train.holding.held_model import build_held_model

    return sum(layout.num_parameters for layout in build_held_model(run).layouts.values())


def _rounds(swarm: LabSwarm, num_fragments: int, wanted: int) -> list[list[float]]:
    """Seconds of the rounds of each fragment that count."""

    def of(fragment: int) -> list[tuple[float, float]]:
        return whole_rounds(list(swarm.peers.values()), len(swarm.peers), fragment=fragment)

    swarm.start_all(together=True)
    swarm.wait(
        lambda: all(len(of(fragment)) >= wanted for fragment in range(num_fragments)),
        timeout_s=PATIENCE_S, what=f"{wanted} rounds of all {num_fragments} fragments",
    )
    swarm.sleep(LATE_S)
    return [[seconds for seconds, _ in of(fragment)[DROPPED:wanted]] for fragment in range(num_fragments)]


def memory(peer: Peer) -> dict[str, Any]:
    """What a peer's plan says that it takes, and the most that it has taken."""
    told = next(event["text"] for _, event in peer.of("check") if event["name"] == "memory")
    return {"plan": planned_bytes(told), "peak": peak_bytes(peer.process.pid), "table": told}


def table(result: dict[str, Any]) -> str:
    header = ["topology", "peers", "encoded, MB", "bound, s", "foretold, s", "a round of the model, s", "memory: plan",
              "peak"]
    rows = [
        [
            row["topology"], row["peers"], f"{row['encoded_bytes'] / 1e6:.0f}", f"{row['bound_s']:.1f}",
            f"{row['foretold_s']:.1f}", tables.shown(row["seconds"], digits=1),
            ", ".join(format_bytes(one["plan"]) for one in row["memory"]),
            ", ".join(format_bytes(one["peak"]) for one in row["memory"]),
        ]
        for row in result["rows"]
    ]
    return "\n".join([
        tables.markdown(header, rows), "",
        f"{result['parameters'] / 1e6:.0f} M parameters in {result['fragments']} fragments, one after the other;"
        f" {result['rounds']} rounds of each",
    ])
