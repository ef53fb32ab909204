"""Loss of peers that average rarely and with few bits, against one process with the same batches (lockstep.py).

    checkpoint  as in GPT-JT, a swarm continues a trained model. All processes start without optimizer state
    cold        a swarm starts from random weights, with rounds of a fixed length or with growing rounds

Bytes are compared with data parallelism in bf16, and the requested ratio sets the length of rounds (`inner_steps`). The
outer step uses its defaults unless --set overrides them; the run file's values are ignored. The total batch
(--sequences) does not depend on the number of peers, so one baseline serves all rows of a seed.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import statistics
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import torch
from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.quality.lockstep import Alone, Simulation, Weights

from experiments.stages.pipeline_loss import Text
from swarm.averaging.methods.diloco import momentum_of
from swarm.averaging.state.layout import FragmentLayout
from swarm.codec import compress
from swarm.config import AveragingConfig, RunConfig
from swarm.errors import ConfigError
from swarm.host.hardware.device import choose_device
from swarm.train.holding.held_model import build_held_model

SEQUENCES = 16
"""Total batch of all peers: 2,048 tokens in the demo"""
FIRST_TOKENS, MORE_TOKENS = 2_000_000, 5_300_000
"""Tokens before and after the checkpoint: 35 rounds at 500 times fewer bytes"""
COLD_TOKENS = 4_000_000
RATIOS = {"checkpoint": [205, 520, 1050, 2200], "cold": [155, 310]}
"""Slightly above the target, because staggered first rounds and an early last one cost an extra round"""
ROUGH = 210
BITS = {ROUGH: 4, 700: 3}
"""Bits by the largest traffic ratio; higher ratios use 1 bit. Runs from random weights use 2"""
RAMP_FROM, RAMP_SHARE = 4, 0.25
"""the first rounds are a quarter as long, and grow through the first quarter of the run"""
RAMP_ROUNDS = 1 + RAMP_SHARE * (math.log(RAMP_FROM) / (1 - 1 / RAMP_FROM) - 1)
"""Factor by which growing rounds increase the number of rounds and bytes"""
QUICK_STEPS = 24
BF16_BYTES = 2
SHOWN_S = 60.0


@dataclass(frozen=True)
class Row:
    """What one row of the table measures."""

    peers: int
    ratio: float
    """Requested ratio of data parallelism's bytes to the swarm's"""
    bits: int
    ramp: bool = False

    @property
    def name(self) -> str:
        return f"{self.peers} peers, {self.ratio:g}x, {self.bits} bits" + (", growing rounds" if self.ramp else "")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--first-tokens", type=int, default=FIRST_TOKENS, metavar="N", help=f"checkpoint: before it ({FIRST_TOKENS})"
    )
    parser.add_argument(
        "--ratios",
        type=float,
        nargs="+",
        metavar="X",
        help="checkpoint, cold: times fewer bytes (205 520 1050 2200; cold: 155 310)",
    )
    parser.add_argument(
        "--rough-bits",
        type=int,
        metavar="N",
        help=f"checkpoint, cold: bits of all rows over {ROUGH} (3; over 700 1; cold 2)",
    )
    parser.add_argument(
        "--sequences",
        type=int,
        default=SEQUENCES,
        metavar="N",
        help=f"checkpoint, cold: of one inner step of all peers together ({SEQUENCES})",
    )
    parser.add_argument("--compile", action="store_true", help="checkpoint, cold: blocks by torch.compile")
    parser.add_argument("--device", default="cpu", help="checkpoint, cold: where the models are, as a peer's (cpu)")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="checkpoint, cold: runs at once (1)")


def measure(options: argparse.Namespace, run: RunConfig, text: Text) -> dict[str, Any]:
    rows = rows_of(options)
    if any(options.sequences % row.peers for row in rows):
        raise ConfigError("--peers must divide the total batch", why=f"it has {options.sequences} sequences")
    first = options.first_tokens if options.case == "checkpoint" else 0
    more = options.tokens or (MORE_TOKENS if options.case == "checkpoint" else COLD_TOKENS)
    if options.quick:
        step = options.sequences * run.train.sequence_length
        first, more = QUICK_STEPS * step if first else 0, QUICK_STEPS * step
    run = replace(run, train=replace(run.train, total_tokens=first + more))
    said = common.settings(options.set).get("averaging", {})
    left_open = {name: said.get(name) for name in ("outer_learning_rate", "outer_momentum")}
    run = replace(run, averaging=replace(run.averaging, **left_open))  # the demo's are for its short rounds
    device, _ = choose_device(options.device, 1)
    study = Study(
        text,
        Kept(options.out.with_suffix(".kept")),
        before=first,
        sequences=options.sequences,
        device=device,
        compiled=options.compile,
    )
    runs = [replace(run, seed=run.seed + number) for number in range(1 if options.quick else options.seeds)]
    if options.jobs > 1:
        at_once(study, runs, rows, jobs=options.jobs)
    found: dict[str, list[dict[str, Any]]] = {}
    for own in runs:
        base = study.figures(own, None)
        found.setdefault("alone", []).append(base)
        for row in rows:
            one = study.figures(own, row)
            gap = 100 * (one["loss"] / base["loss"] - 1)
            found.setdefault(row.name, []).append({**one, "gap_percent": round(gap, 3)})
            print(
                f"seed {own.seed}  {row.name}: {one['loss']:.4f} nats/token, {gap:+.2f} % of {base['loss']:.4f},"
                f" {one['rounds']} rounds, {one['less_than_ddp']:.0f}x less than bf16 DDP",
                flush=True,
            )
    return {
        "case": options.case,
        "first_tokens": first,
        "tokens": more,
        "total_sequences": options.sequences,
        "loss_of_checkpoint": [one["loss_before"] for one in found["alone"]],
        "alone": tables.spread([one["loss"] for one in found.pop("alone")]),
        "rows": [summary(name, runs) for name, runs in found.items()],
    }


def rows_of(options: argparse.Namespace) -> list[Row]:
    """In the order in which they are measured."""
    ratios = options.ratios or RATIOS[options.case]
    ramps = (False, True) if options.case == "cold" else (False,)

    def bits(ratio: float) -> int:
        if options.rough_bits and ratio > ROUGH:
            return int(options.rough_bits)
        return 2 if options.case == "cold" else next((few for most, few in BITS.items() if ratio <= most), 1)

    return [
        Row(peers, ratio, bits(ratio), ramp=ramp)
        for peers in options.peers or (4, 8)
        for ratio in ratios
        for ramp in ramps
    ]


@dataclass(frozen=True)
class Study:
    """Settings that all runs share. Each run's figures are cached as soon as it ends."""

    text: Text
    kept: Kept
    before: int
    """tokens of the checkpoint; 0: there is none"""
    sequences: int
    """Total batch of all peers"""
    device: torch.device
    compiled: bool = False

    def checkpoint(self, run: RunConfig) -> Weights | None:
        """The weights of the checkpoint: plain training with the schedule of the whole run."""
        if not self.before:
            return None
        key = f"checkpoint of {self.before} {plain(run).run_id} {self.sequences}"
        weights = self.kept.weights(key)
        if weights is None:
            own = replace(run, train=replace(run.train, batch_sequences=self.sequences))
            alone = Alone(own, num_peers=1, tokens=self.text.tokens, device=self.device, compiled=self.compiled)
            weights = trained(alone, until=self.before, name=f"seed {run.seed} checkpoint")
            self.kept.keep_weights(key, weights)
        return weights

    def figures(self, run: RunConfig, row: Row | None) -> dict[str, Any]:
        """Figures of one complete run; of the baseline if `row` is None."""
        own = run if row is None else self._setup(run, row)
        key = f"{self.before} {(plain(own) if row is None else own).run_id} {self.sequences} {row}"
        found = self.kept.figures(key)
        if found is None:
            began, start = time.process_time(), self.checkpoint(run)
            found = self._alone(own, start) if row is None else self._swarm(own, row, start)
            found["cpu_s"] = round(time.process_time() - began)
            self.kept.keep(key, found)
        return found

    def _setup(self, run: RunConfig, row: Row) -> RunConfig:
        layouts = build_held_model(run).layouts.values()
        return setup(run, row, layouts=layouts, before=self.before, sequences=self.sequences)

    def _alone(self, run: RunConfig, start: Weights | None) -> dict[str, Any]:
        whole = replace(run, train=replace(run.train, batch_sequences=self.sequences))
        alone = Alone(
            whole,
            num_peers=1,
            tokens=self.text.tokens,
            start=start,
            before=self.before,
            device=self.device,
            compiled=self.compiled,
        )
        loss_before = self._loss(run, alone.weights())
        weights = trained(alone, until=run.train.total_tokens, name=f"seed {run.seed} alone")
        return {"loss_before": loss_before, "loss": self._loss(run, weights)}

    def _swarm(self, run: RunConfig, row: Row, start: Weights | None) -> dict[str, Any]:
        swarm = Simulation(
            run,
            num_peers=row.peers,
            tokens=self.text.tokens,
            start=start,
            before=self.before,
            device=self.device,
            compiled=self.compiled,
        )
        weights = trained(swarm, until=run.train.total_tokens, name=f"seed {run.seed} {row.name}")
        layouts = swarm.peers[0].held.layouts.values()
        step_tokens = self.sequences * run.train.sequence_length
        steps = (swarm.tokens - self.before) / step_tokens
        sent = swarm.bytes_sent / row.peers
        return {
            "rounds": min(ledger.state.version for ledger in swarm.peers[0].ledgers),
            "bytes_sent_each": round(sent),
            "less_than_ddp": round(steps * ddp_bytes(layouts, row.peers) / sent, 1),
            "inner_steps": run.averaging.tokens_per_round // step_tokens,
            "loss": self._loss(run, weights),
        }

    def _loss(self, run: RunConfig, weights: Weights) -> float:
        return self.text.loss(run, weights, device=self.device)


def at_once(study: Study, runs: Sequence[RunConfig], rows: Sequence[Row], *, jobs: int) -> None:
    """Compute and cache the missing results in parallel, with one thread per run."""
    spawn = multiprocessing.get_context("spawn")  # a forked process cannot use the GPU
    with ProcessPoolExecutor(jobs, mp_context=spawn, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        list(pool.map(study.checkpoint, runs))
        asked = [(run, row) for row in (None, *sorted(rows, key=lambda row: -row.peers)) for run in runs]
        for done in [pool.submit(study.figures, run, row) for run, row in asked]:
            done.result()


def plain(run: RunConfig) -> RunConfig:
    """The settings that affect the baseline, which has no rounds."""
    return replace(run, averaging=AveragingConfig())


def setup(
    run: RunConfig, row: Row, *, layouts: Iterable[FragmentLayout], before: int, sequences: int = SEQUENCES
) -> RunConfig:
    """The run of a row, with the total batch divided among its peers, and rounds as long as its ratio requires."""
    step_tokens = sequences * run.train.sequence_length
    steps = (run.train.total_tokens - before) / step_tokens
    length = inner_steps(row, layouts, steps=steps, last_bits=run.averaging.last_bits) * step_tokens
    averaging = replace(run.averaging, bits=row.bits, tokens_per_round=length)
    if before and averaging.outer_momentum is None:  # rounds begin after the checkpoint, which no run config knows of
        momentum = momentum_of((run.train.total_tokens - before) / length, run.train.optimizer)
        averaging = replace(averaging, outer_momentum=momentum)
    if row.ramp:
        ramp = round(RAMP_SHARE * (run.train.total_tokens - before))
        averaging = replace(averaging, first_round_tokens=max(1, length // RAMP_FROM), ramp_tokens=ramp)
    train = replace(run.train, batch_sequences=sequences // row.peers)
    return replace(run, train=train, averaging=averaging)


def inner_steps(
    row: Row, layouts: Iterable[FragmentLayout], *, steps: float, last_bits: int = AveragingConfig.last_bits
) -> int:
    """Inner steps between two rounds of a fragment, so that peers send `ratio` times less than data parallelism. The
    last round may have more bits than the others."""
    layouts = list(layouts)
    usual, last = (round_bytes(layouts, row.peers, bits) for bits in (row.bits, max(row.bits, last_bits)))
    allowed = steps * ddp_bytes(layouts, row.peers) / row.ratio - (last - usual)
    rounds = steps * usual * (RAMP_ROUNDS if row.ramp else 1)
    return max(1, math.ceil(rounds / allowed)) if allowed > 0 else math.ceil(steps)


def round_bytes(layouts: Iterable[FragmentLayout], num_peers: int, bits: int) -> float:
    """Bytes that each peer sends in a round of every fragment: its contribution and its own part's result."""
    whole = sum(
        compress.usual_bytes(layout.num_fine_blocks, layout.num_blocks - layout.num_fine_blocks, bits)
        for layout in layouts
    )
    return 2 * whole * (num_peers - 1) / num_peers


def ddp_bytes(layouts: Iterable[FragmentLayout], num_peers: int) -> float:
    """Bytes that each process sends in one ring all-reduce of bf16 gradients."""
    return 2 * BF16_BYTES * sum(layout.num_parameters for layout in layouts) * (num_peers - 1) / num_peers


def trained(process: Simulation | Alone, *, until: int, name: str) -> dict[int, Any]:
    """Its weights at the end."""
    shown = began = time.monotonic()
    first = process.tokens
    while process.tokens < until:
        process.step()
        if time.monotonic() - shown > SHOWN_S:
            shown = time.monotonic()
            speed = (process.tokens - first) / (shown - began)
            print(f"  {name}: {process.tokens:,} of {until:,} tokens  {speed:,.0f} tok/s", flush=True)
    return process.weights()


def summary(name: str, runs: list[dict[str, Any]]) -> dict[str, Any]:
    gaps = [one["gap_percent"] for one in runs]
    return {
        "name": name,
        **tables.spreads(runs),
        "gaps": gaps,
        "median_gap_percent": round(statistics.median(gaps), 3),
    }


def table(result: Mapping[str, Any]) -> str:
    rows = [
        [
            row["name"],
            tables.shown(row["less_than_ddp"], digits=0),
            tables.shown(row["inner_steps"], digits=0),
            tables.shown(row["rounds"], digits=0),
            tables.shown(row["bytes_sent_each"], digits=1, scale=1e-6),
            tables.shown(row["loss"], digits=4),
            f"{row['median_gap_percent']:+.2f}",
            ", ".join(f"{gap:+.2f}" for gap in row["gaps"]),
        ]
        for row in result["rows"]
    ]
    header = ["", "less than bf16 DDP", "H", "rounds", "MB sent a peer", "held-out loss", "gap, %", "of each seed, %"]
    before = f" after a checkpoint of {result['first_tokens']:,}" if result["first_tokens"] else " from cold"
    return "\n".join(
        [
            tables.markdown(header, rows),
            "",
            f"{result['tokens']:,} tokens{before}; one synchronous process with the same batches:"
            f" {tables.shown(result['alone'], digits=4)} nats/token"
            f" ({', '.join(f'{value:.3f}' for value in result['loss_of_checkpoint'])} before)",
        ]
    )
