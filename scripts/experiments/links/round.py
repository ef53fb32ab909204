"""Duration of a round by model size, bits, peers and topology, against a lower bound and the forecast of `swarm plan`.

    bound = bytes that one peer must send / its line + four one-way legs (open, push, result, commit)

Each of K peers sends 2 x (K-1)/K of the encoded fragment: its drift to the other reducers, and its result to all. A
round lasts from its proposal until the last peer has applied it. The model is one fragment. Batches are tiny, so that
training, which shares the cores, interferes as little as possible.
"""

from __future__ import annotations

import argparse
import itertools
import os
from pathlib import Path
from typing import Any

from benches import options as common
from benches import table as tables
from benches.labpeer import DidNotFinish, Peer
from benches.labrun import LabSwarm
from benches.systems import SYSTEMS, Setup
from wanlab.lab import Lab
from wanlab.topology import Topology

from swarm.averaging.state import outer_step
from swarm.averaging.state.layout import FragmentLayout
from swarm.codec import compress
from swarm.config import RunConfig
from swarm.forecast.round_time import round_time
from swarm.forecast.topology import Line, LineTopology
from swarm.forecast.topology import PairOverride as Between

LEGS = 4
DROPPED = 2
"""Warm-up rounds, in which connections are still opening"""
PAUSE_S = 5.0
"""between two rounds"""
LATE_S = 1.0
"""Time for the other peers to apply the last round after its opener has"""
FIRST_ROUND_S = 120.0
PATIENCE = 30.0
"""A round that takes longer than this multiple of the bound is a failure"""
SIZES = {"1M": {"n_layer": 4, "n_embd": 144, "n_head": 4}, "10M": {"n_layer": 6, "n_embd": 368, "n_head": 8}}
"""GPT-J shapes by approximate number of parameters"""
TINY = {"sequence_length": 8, "batch_sequences": 1, "total_tokens": common.ENDLESS_TOKENS}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_places(parser, topologies=["home-100", "home-asym"], peers=[2, 4])
    common.add_run(parser)
    parser.add_argument("--size", nargs="+", default=list(SIZES), choices=list(SIZES), help="of the model (1M 10M)")
    parser.add_argument("--bits", nargs="+", type=int, default=[4, 8, 32], help="a value on the wire (4 8 32)")
    parser.add_argument("--rounds", type=int, default=5, help=f"that count, after the first {DROPPED} (5)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.quick:
        options.topology, options.peers, options.size, options.bits = ["home-100"], [2], ["1M"], [4]
    run = common.run_of(options)
    rows = []
    with common.workspace() as folder:
        for name, topology, numbers in common.places(options):
            with common.lab(topology) as lab:
                for size, bits, num_peers in itertools.product(options.size, options.bits, numbers):
                    own = folder / f"{name}-{size}-{bits}-{num_peers}"
                    row = one(lab, sized(run, size, bits), own, num_peers=num_peers, rounds=options.rounds)
                    rows.append({"topology": name, "size": size, "bits": bits, "peers": num_peers, **row})
                    what = f"{row['seconds']['median']:.2f} s" if "seconds" in row else row["failure"]
                    limits = f"bound {row['bound_s']:.2f} s, foretold {row['foretold_s']:.2f} s"
                    print(f"  {own.name}: {what}, {limits}", flush=True)
    return {"rounds": options.rounds, "rows": rows}


def sized(run: RunConfig, size: str, bits: int) -> RunConfig:
    """The run with a model of that size in one fragment, and a round every few seconds."""
    return shaped(run, SIZES[size], 1, bits=bits, max_round_s=PAUSE_S)


def shaped(run: RunConfig, shape: dict[str, int], fragments: int, **averaging: float) -> RunConfig:
    """The run with a GPT-J of this shape, tiny batches, and rounds that are opened only by `max_round_s`."""
    return common.changed(
        run,
        {
            "model": {"config": {**(run.model.config or {}), **shape, "model_type": "gptj"}},
            "fragments": fragments,
            "train": TINY,
            "averaging": {"tokens_per_round": 10**9, "mode": "local", **averaging},
        },
    )


def one(lab: Lab, run: RunConfig, folder: Path, *, num_peers: int, rounds: int) -> dict[str, Any]:
    row = expected(lab, run, num_peers)
    setup = Setup(common.write(run, folder / "bench.yaml"), num_peers, None, folder, run.seed)
    timeout_s = FIRST_ROUND_S + (DROPPED + rounds) * (PAUSE_S + PATIENCE * row["bound_s"])
    try:
        with LabSwarm(lab, SYSTEMS[common.OURS], setup) as swarm:
            [found] = time_rounds(swarm, 1, slice(DROPPED, DROPPED + rounds), timeout_s=timeout_s)
    except DidNotFinish as error:
        return {**row, "failure": error.said}
    return {
        **row,
        "seconds": tables.spread([seconds for seconds, _ in found]),
        "opener_seconds": tables.spread([seconds for _, seconds in found]),
        "over_bound": tables.spread([seconds / row["bound_s"] for seconds, _ in found]),
        "over_foretold": tables.spread([seconds / row["foretold_s"] for seconds, _ in found]),
    }


def expected(lab: Lab, run: RunConfig, num_peers: int) -> dict[str, Any]:
    """Size, lower bound and forecast of one round of every fragment."""
    hosts, size = lab.hosts[:num_peers], encoded_bytes(run)
    return {
        "encoded_bytes": size,
        "bound_s": bound(lab.topology, hosts, size, rounds=run.fragments),
        "foretold_s": foretold(lab.topology, hosts, run, cores=(os.cpu_count() or 1) / num_peers),
    }


def time_rounds(swarm: LabSwarm, fragments: int, kept: slice, *, timeout_s: float) -> list[list[tuple[float, float]]]:
    """Start the peers, and return the `kept` part of `whole_rounds` for each fragment."""

    def found() -> list[list[tuple[float, float]]]:
        return [whole_rounds(list(swarm.peers.values()), len(swarm.peers), fragment=i) for i in range(fragments)]

    swarm.start_all(together=True)  # a peer that joins later may never catch up with quick rounds
    swarm.wait(lambda: min(map(len, found())) >= kept.stop, timeout_s=timeout_s, what=f"{kept.stop} complete rounds")
    swarm.sleep(LATE_S)
    return [rounds[kept] for rounds in found()]


def whole_rounds(peers: list[Peer], num_peers: int, *, fragment: int = 0) -> list[tuple[float, float]]:
    """For each round with all peers: (seconds until the last peer had applied it, seconds until the opener had).

    The opener is the peer with the most `seconds`, since it counts from the proposal and the others from the commit.
    """
    by_version: dict[int, list[tuple[float, float]]] = {}
    for peer in peers:
        for at, event in peer.of("round"):
            if event["fragment"] == fragment and event["contributors"] == num_peers:
                by_version.setdefault(event["version"], []).append((at, event["seconds"]))
    found = []
    for _, heard in sorted(by_version.items()):
        if len(heard) == num_peers:
            applied_at, seconds = max(heard, key=lambda one: one[1])
            found.append((max(at for at, _ in heard) - (applied_at - seconds), seconds))
    return found


def encoded_bytes(run: RunConfig) -> int:
    """Encoded size of all fragments in a round."""
    from swarm.train.holding.held_model import build_held_model

    return sum(codec_bytes(layout, run) for layout in build_held_model(run).layouts.values())


def codec_bytes(layout: FragmentLayout, run: RunConfig) -> int:
    fine = layout.num_fine_blocks
    return compress.usual_bytes(fine, layout.num_blocks - fine, run.averaging.bits)


def bound(topology: Topology, hosts: list[str], size: int, *, rounds: int = 1) -> float:
    """Transfer time on the slowest line plus the latency of the longest path, for `rounds` of `size` bytes in total."""
    num_peers = len(hosts)
    each = size / num_peers
    """Bytes of drift to or from one other peer; the result doubles them"""
    rates = [(topology.up_bits_per_s(host), num_peers - 1) for host in hosts]
    rates += [(topology.down_bits_per_s(host), num_peers - 1) for host in hosts]
    pairs = list(itertools.combinations(hosts, 2))
    rates += [(topology.pair(a, b).bits_per_s, 1) for a, b in pairs]
    sending_s = max((2 * 8 * each * others / rate for rate, others in rates if rate), default=0.0)
    return sending_s + rounds * LEGS * max(topology.latency_s(a, b) for a, b in pairs)


def foretold(topology: Topology, hosts: list[str], run: RunConfig, *, cores: float) -> float:
    """The forecast's seconds for a round of every fragment in turn, with `cores` per peer."""
    from swarm.train.holding.held_model import build_held_model

    return sum(
        round_time(
            lines_of(topology, hosts),
            num_values=layout.numel,
            buffers=outer_step.num_buffers(run),
            cores=cores,
            round_bytes=codec_bytes(layout, run),
        ).total_s
        for layout in build_held_model(run).layouts.values()
    )


def lines_of(topology: Topology, hosts: list[str]) -> LineTopology:
    """The lab's topology in the forecast's terms."""
    return LineTopology(
        tuple(
            Line(host.name, host.up_bits_per_s, host.down_bits_per_s, host.latency_s)
            for host in topology.hosts
            if host.name in hosts
        ),
        tuple(Between(pair.between, pair.latency_s, pair.bits_per_s) for pair in topology.pairs),
    )


def table(result: dict[str, Any]) -> str:
    header = [
        "topology",
        "parameters",
        "bits",
        "peers",
        "encoded, MB",
        "bound, s",
        "foretold, s",
        "one round, s",
        "times the bound",
        "times foretold",
    ]
    rows = [
        [
            row["topology"],
            row["size"],
            row["bits"],
            row["peers"],
            f"{row['encoded_bytes'] / 1e6:.2f}",
            f"{row['bound_s']:.2f}",
            f"{row['foretold_s']:.2f}",
            tables.shown(row.get("seconds")) or row["failure"],
            tables.shown(row.get("over_bound")),
            tables.shown(row.get("over_foretold")),
        ]
        for row in result["rows"]
    ]
    return "\n".join(
        [
            tables.markdown(header, rows),
            "",
            f"{result['rounds']} rounds each, opening until the last peer has applied it; the peers train on meanwhile",
        ]
    )
