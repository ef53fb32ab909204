"""What do liars cost when they go through the real protocol? Held-out loss and credit, against the honest peers alone.

Peers train a small model and average it with the product's own rounds, votes and checks, on the simulated network of
scripts/faults.py. The run is open and adaptive, and the liars join it within its first rounds. bench.py poison measures
only the robust average, with other attacks.
"""

from __future__ import annotations

import argparse
import asyncio
import copy
import random
import statistics
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from benches import table as tables
from benches.documents import load_documents, tokenise_documents
from simulators.faults.insiders import Insider, wrong_reducers
from simulators.faults.loop import StepLoop, play
from simulators.faults.network import Network
from simulators.faults.peer import Disk, Environment, Peer
from simulators.faults.scenario import KEYS
from simulators.faults.schedule import CRUMBS, WRONG_RESULTS, ZEROS
from simulators.faults.shortcuts import shortcuts
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.config.run import SPOKEN_FORMATS
from swarm.data.base.batch import Batch
from swarm.data.stream.concatenated_stream import ConcatenatedStream, held_out_windows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.model.loss import held_out_loss
from swarm.new_run.settings import INNER_RAMP_STEPS, PEER_BETAS
from swarm.train.holding.held_model import HeldModel, build_held_model, load_states
from swarm.train.step.training_step import TrainingStep

NAME = "liars"
HELP = "loss and credit when 30 %% of the keys lie, through real rounds on a simulated network"

NONE, IDLE_REDUCERS, COPIES = "none", "idle reducers", "copies"
WAYS = {
    IDLE_REDUCERS: "have no tokens, and would return wrong results as reducers",
    WRONG_RESULTS: "train until they reduce, and then return wrong results",
    ZEROS: "claim 50 times the tokens, and contribute zeros",
    CRUMBS: "claim one token a step",
    COPIES: "contribute a copy of an honest peer's work",
}
MODEL = {
    "model_type": "gptj",
    "n_layer": 1,
    "n_embd": 32,
    "n_head": 2,
    "rotary_dim": 8,
    "n_positions": 32,
    "vocab_size": 257,
    "resid_pdrop": 0.0,
    "embd_pdrop": 0.0,
    "attn_pdrop": 0.0,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
STEP_TOKENS, ROUND_STEPS, STEP_S = 256, 10, 1.0
LIARS_JOIN_S, SETTLE_S, MAX_RUN_S = 5.0, 20.0, 3600.0
QUICK_TOKENS, HELD_OUT_SEQUENCES = 30_000, 2000


@dataclass(frozen=True)
class Workload:
    run: RunConfig
    start: HeldModel
    text: torch.Tensor


class Trainer(Peer):
    """A simulated peer whose inner steps are real."""

    workload: Workload

    @cached_property
    def _learner(self) -> tuple[TrainingStep, ConcatenatedStream]:
        run, held = self.workload.run, copy.deepcopy(self.workload.start)
        for name, parameter in held.model.named_parameters():
            parameter.data = self.parameters[name].data
        stream = ConcatenatedStream(
            self.workload.text, sequence_length=run.train.sequence_length, seed=run.seed, reader=self.id
        )
        return TrainingStep(held.stage, held.fragments, run), stream

    def _train(self, fragment: int) -> None:
        if self.averager.is_complete():
            return
        inner, stream = self._learner
        inner.forward_backward(stream.next_batch(self.workload.run.train.batch_sequences))
        inner.step(self.averager.learning_rate())
        self.averager.trained(STEP_TOKENS)


class TrainingInsider(Trainer, Insider):
    pass


class Copier(Insider):
    victim: Peer

    def _train(self, fragment: int) -> None:
        if not self.averager.is_complete() and self.averager.tips() == self.victim.averager.tips():
            for name, parameter in self.parameters.items():
                parameter.copy_(self.victim.parameters[name])
            self.averager.trained(STEP_TOKENS)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--honest", type=int, default=7, choices=range(2, 33), metavar="N", help="peers (7)")
    parser.add_argument("--liars", type=int, default=3, choices=range(1, 33), metavar="N", help="keys that lie (3)")
    parser.add_argument("--ways", nargs="+", default=list(WAYS), choices=WAYS, help="of lying (all)")
    parser.add_argument("--seeds", type=int, default=3, help="(3)")
    parser.add_argument("--tokens", type=int, default=300_000, help="length of each run (300,000)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    torch.set_num_threads(1)
    total, seeds = (QUICK_TOKENS, 1) if options.quick else (options.tokens, options.seeds)
    first = run_of(total, 0)
    train, held_out = (tokenise_documents(part, load_tokenizer(first)) for part in load_documents(first.data))
    sequences = held_out_windows(held_out, sequence_length=32, num_sequences_max=HELD_OUT_SEQUENCES)
    rows = []
    for seed in range(seeds):
        workload = Workload(run := run_of(total, seed), build_held_model(run), train)
        for way in (NONE, *options.ways):
            figures = one(workload, sequences, way, honest=options.honest, liars=options.liars)
            rows.append({"seed": seed, "way": way, **figures})
            print(f"  {rows[-1]}", flush=True)
    return {"honest": options.honest, "liars": options.liars, "tokens": total, "rows": rows}


def run_of(total_tokens: int, seed: int) -> RunConfig:
    train = TrainConfig(
        sequence_length=32,
        batch_sequences=STEP_TOKENS // 32,
        total_tokens=total_tokens,
        learning_rate=3e-3,
        warmup_tokens=total_tokens // 30,
        final_learning_rate=0.0,
        betas=PEER_BETAS,
        weight_decay=0.0,
        ramp_steps=INNER_RAMP_STEPS,
    )
    return RunConfig(
        name="liars",
        model=ModelConfig(config=MODEL),
        data=DataConfig(stdlib=True),
        fragments=1,
        format=SPOKEN_FORMATS[1],
        seed=seed,
        train=train,
        access=AccessConfig(KEYS[0].peer_id, "open"),
        averaging=AveragingConfig(adaptive=True, tokens_per_round=ROUND_STEPS * STEP_TOKENS, warm_steps=0),
    )


def one(workload: Workload, sequences: Batch, way: str, *, honest: int, liars: int) -> dict[str, Any]:
    """The figures of a run to its end."""
    peers: list[Peer] = []
    insiders: list[Insider] = []

    async def scenario(loop: StepLoop) -> None:
        rng, start = random.Random(workload.run.seed), workload.start
        around = Environment(
            loop,
            Network(loop, rng, loss=0.0, twice=0.0, delay_s=0.05),
            workload.run,
            (start.layouts[0],),
            (start.states[0],),
            rng,
            lambda peer: setattr(peer, "workload", workload),
        )
        for number, key in enumerate(KEYS[:honest]):
            disk = Disk(known={KEYS[0].peer_id}, trusted=frozenset({KEYS[0].peer_id})) if number else Disk()
            peers.append(
                Trainer(
                    around,
                    key,
                    disk,
                    name=f"p{number}",
                    holds=(0,),
                    keep=FULL_RETENTION,
                    tokens=STEP_TOKENS,
                    every_s=STEP_S,
                    newcomer=number > 0,
                )
            )
        await asyncio.sleep(LIARS_JOIN_S)
        insiders.extend(liar(around, number, way, peers[-1]) for number in range(liars if way != NONE else 0))
        deadline = loop.time() + MAX_RUN_S
        while not all(peer.averager.is_complete() for peer in peers) and loop.time() < deadline:
            await asyncio.sleep(1.0)
        for peer in (*peers, *insiders):
            peer.training, peer.averager.leaving = False, True
        await asyncio.sleep(SETTLE_S)

    with wrong_reducers(), shortcuts():
        play(scenario, random.Random(workload.run.seed))
    [state], held = peers[0].averager.states(), copy.deepcopy(workload.start)
    load_states(held, [state])
    banned = {peer_id for peer in peers for peer_id in peer.averager.context.reputation.caught()}
    return {
        "loss": round(held_out_loss(held.model, sequences), 4),
        "versions": state.version,
        "credit": round(sum(state.credit.get(one.id, 0) for one in insiders) / state.tokens, 4),
        "is_complete": peers[0].averager.is_complete(),
        "liars_banned": len(banned & {one.id for one in insiders}),
        "honest_banned": len(banned & {peer.id for peer in peers}),
        "honest_agree": all(peer.averager.states()[0].digest == state.digest for peer in peers),
    }


def liar(around: Environment, number: int, way: str, through: Peer) -> Insider:
    kind = {WRONG_RESULTS: TrainingInsider, COPIES: Copier}.get(way, Insider)
    lie = WRONG_RESULTS if way == IDLE_REDUCERS else way
    made: Any = kind(around, number, lie, through=through, tokens=STEP_TOKENS, honest_s=0.0)
    made.training, made.victim = way != IDLE_REDUCERS, through
    return made


def table(result: dict[str, Any]) -> str:
    honest = {row["seed"]: row["loss"] for row in result["rows"] if row["way"] == NONE}
    lines = []
    for way in dict.fromkeys(row["way"] for row in result["rows"]):
        rows = [row for row in result["rows"] if row["way"] == way]
        gaps = [100 * (row["loss"] / honest[row["seed"]] - 1) for row in rows]
        is_sound = all(row["is_complete"] and row["honest_agree"] and not row["honest_banned"] for row in rows)
        lines.append(
            [
                WAYS.get(way, "are absent"),
                f"{statistics.fmean(row['loss'] for row in rows):.4f}",
                ", ".join(f"{gap:+.2f}" for gap in gaps),
                f"{100 * max(row['credit'] for row in rows):.1f}",
                "yes" if is_sound else "NO",
            ]
        )
    header = [
        f"{result['liars']} keys beside {result['honest']} honest peers",
        "held-out loss",
        "gap of each seed, %",
        "their credit at most, %",
        "complete, one model, no honest peer banned",
    ]
    return tables.markdown(header, lines)
