"""Are faulty volunteers named, and only they? Simulated peers take real steps in an open run.

    python -m benches.quality.volunteers TEXT                    # pretrains a tiny Llama, with each fault
    python -m benches.quality.volunteers TEXT --model NAME       # fine-tunes a pretrained model
    python -m benches.quality.volunteers TEXT --healthy 10       # mixed speeds, late arrivals and own texts

The last peer's fault begins after a quarter of the run. Each line has the peers that the owner's warnings name, the
rounds from the fault to the first warning, and the test loss.
"""

import argparse
import asyncio
import json
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from benches import options as common
from benches import simulation
from benches.simulation import Line, PeerPlan, Simulation
from benches.worth.corpus import Corpus, write_architecture
from swarm.averaging import scheduler
from swarm.cli.start import start_config
from swarm.data.base.batch import Batch
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.events import Warning
from swarm.launch.from_model import run_from_model
from swarm.network.wire.records import Health, LossRecord, Status
from swarm.shared_data.shared_stream import TextRows
from swarm.train.held_model import build_held_model

FAULTS = ("noise", "damaged", "repeat", "count")
OWN_TEXT = "own text"
PEERS = 8
ROW_TOKENS = 64
STEP_TOKENS = 256
STEP_S = 0.25
ONSET = 0.25
WRONG_COUNT = 10
LINE = Line(25e6, rtt_s=0.04)


class Volunteer(simulation.Trainer):
    """`fault` is one of `FAULTS`, or `OWN_TEXT`, for which the peer reads its rows backwards."""

    faults: dict[int, str] = {}

    def __init__(self, swarm: Simulation, number: int, plan: PeerPlan) -> None:
        self.fault = self.faults.get(number, "")
        super().__init__(swarm, number, plan)
        self._repeated: Batch | None = None

    def status(self) -> Status:
        record = LossRecord(scope=self.name if self.fault == OWN_TEXT else "")
        return super().status().model_copy(update={"health": Health(record=record, verdict="normal", rollback=0)})

    async def _inner_step(self) -> None:
        await asyncio.sleep(self._plan.step_s)
        fault = self.fault if self._swarm.progress >= ONSET or self.fault == OWN_TEXT else ""
        batch = self._stream.next_batch(self._size.rows)
        self.reports = self._stream.reports()
        if fault == "damaged":
            wrong = torch.randint_like(batch.tokens, 1, int(batch.tokens.max()))
            batch = replace(batch, tokens=wrong.where(torch.rand(wrong.shape) < 1 / 3, batch.tokens))
        elif fault == "repeat":
            self._repeated = self._repeated or batch
            batch = self._repeated
        elif fault == OWN_TEXT:
            batch = Batch(batch.tokens.flip(1))
        step = self._updates.prepare_update(batch.numel() * (WRONG_COUNT if fault == "count" else 1))

        def update(indices: Sequence[int]) -> Any:
            for index in indices if fault == "noise" else ():
                for weight in self._inner.fragments[index].weights.values():
                    weight.grad.normal_(0, float(weight.grad.square().mean().sqrt()))
            return step.apply(indices)

        self._inner.run(batch, update)


def prepare(options: argparse.Namespace, folder: Path) -> tuple[Corpus, Any, ChunkStore]:
    text = options.text.read_text(encoding="utf-8")
    split = len(text) * 19 // 20
    (folder / "train.txt").write_text(text[:split], encoding="utf-8")
    (folder / "test.txt").write_text(text[split:], encoding="utf-8")
    model = options.model or folder / "model"
    if not options.model:
        write_architecture(model, folder / "train.txt", width=32, layers=1, vocabulary=512)
    corpus = Corpus(folder / "train.txt", folder / "test.txt", model, bool(options.model), ROW_TOKENS, test_rows=100)
    settings = {
        "total_tokens": options.steps * STEP_TOKENS,
        "sequence_length": ROW_TOKENS,
        "batch_sequences": STEP_TOKENS // ROW_TOKENS,
    }
    words = [str(model), str(corpus.write_dataset(folder)), "--no-share-text", "--open", f"--home={folder / 'home'}"]
    words += [f"--set={key}={value}" for key, value in settings.items()]
    words += [] if options.model else ["--from-scratch"]
    run, _ = run_from_model(start_config([*words, *options.start_options]))
    return corpus, run, ChunkStore.open(folder / "chunks", write_shared_text(run, folder / "chunks"))


def play(corpus: Corpus, run: Any, store: ChunkStore, plans: list[PeerPlan], faults: dict[int, str]) -> dict[str, Any]:
    torch.manual_seed(run.seed)
    held = build_held_model(run)
    vocabulary = held.model.config.vocab_size
    rows = TextRows(run, store, load_tokenizer(run, rows=vocabulary), vocabulary=vocabulary)
    with Simulation(held, rows, plans, LINE) as swarm:
        swarm.enter_context(mock.patch.object(simulation, "Trainer", Volunteer))
        swarm.enter_context(mock.patch.object(simulation, "POLL_S", scheduler.TICK_S))
        swarm.enter_context(mock.patch.object(Volunteer, "faults", faults))
        swarm.run_until(ONSET)
        onset = swarm.states[0].version
        rounds_to_warning = None
        while swarm.progress < 1:
            swarm.run_until(min(1.0, swarm.progress + 1e-6))
            if rounds_to_warning is None and _named(swarm):
                rounds_to_warning = swarm.states[0].version - onset
        return {
            "named": _named(swarm),
            "rounds_to_warning": rounds_to_warning,
            "rounds": swarm.states[0].version,
            "loss": round(corpus.loss_of(swarm.model()), 4),
        }


def _named(swarm: Simulation) -> list[int]:
    """The owner's own peer is named as "this peer"."""
    warnings = [event for event in swarm.trainers[0].events if isinstance(event, Warning)]
    texts = " ".join(f"{warning.text} {warning.topic}" for warning in warnings)
    return [number for number, key in enumerate(swarm.keys) if key.peer_id[-6:] in texts]


def healthy_plans(rng: random.Random) -> list[PeerPlan]:
    slowdowns = [rng.choice([1, 1, 1, 2, 4, 10, 30]) for _ in range(PEERS - 1)]
    return [PeerPlan(STEP_S), *(PeerPlan(STEP_S * one, joins_at=rng.choice([0, 0, 0, 0.5])) for one in slowdowns)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="a text file")
    parser.add_argument("--model", help="a pretrained model")
    parser.add_argument("--steps", type=int, default=1600, help="the length of the run, in steps of one peer")
    parser.add_argument("--faults", nargs="+", choices=[*FAULTS, "none"], default=FAULTS)
    parser.add_argument("--healthy", type=int, default=0, metavar="SEEDS", help="healthy runs instead of faults")
    options, others = parser.parse_known_args()
    options.start_options = others
    torch.set_num_threads(1)
    with common.workspace() as folder:
        corpus, run, store = prepare(options, folder)
        for seed in range(options.healthy):
            plans = healthy_plans(random.Random(seed))
            own_texts = {1: OWN_TEXT} if seed % 3 == 2 else {}
            found = play(corpus, replace(run, seed=seed), store, plans, own_texts)
            slowdowns = [round(plan.step_s / STEP_S) for plan in plans]
            print(json.dumps({"seed": seed, "slowdowns": slowdowns, "own_text": bool(own_texts), **found}), flush=True)
        for fault in () if options.healthy else options.faults:
            found = play(corpus, run, store, [PeerPlan(STEP_S)] * PEERS, {PEERS - 1: fault})
            print(json.dumps({"fault": fault, **found}), flush=True)


if __name__ == "__main__":
    main()
