"""Many simulated peers with the rules of the preset `gpt-jt`, beside four with GPT-JT's plain averaging.

    python -m benches.gpt_jt.many_peers TEXT

Both train the same number of tokens. To be quick, the model keeps only the most frequent tokens of the text.
"""

import argparse
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import options as common
from benches.simulation import Line, PeerPlan, Simulation, Trainer
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig, load_run
from swarm.data.base.batch import Batch
from swarm.host.presets import run_file
from swarm.train.held_model import build_held_model

VOCABULARY = 1536
ROW_TOKENS = 64
TEST_ROWS = 200
STEP_S = 1.0
PUBLISHED_PEERS = 4
PUBLISHED_WARMUP_SHARE = 13_107_200 / 3_540_000_000
"""100 steps, as in the code that was published with CocktailSGD"""
LINE_SHARE = 0.5
"""Of the time between two rounds, for sending one"""


class RowSimulation(Simulation):
    """Its peers read one sequence of batches together."""

    batches: Iterator[torch.Tensor]

    def open_stream(self, trainer: Trainer, **options: Any) -> Any:
        return SimpleNamespace(next_batch=lambda rows: Batch(next(self.batches)), reports=dict)


def as_published(run: RunConfig) -> RunConfig:
    """The run with GPT-JT's own schedule and its plain averages."""
    train = replace(
        run.train,
        warmup_tokens=round(PUBLISHED_WARMUP_SHARE * run.train.total_tokens),
        plateau=TrainConfig.plateau,
        final_learning_rate=1.0,
        betas=(0.9, 0.999),
        vector_rate=TrainConfig.vector_rate,
    )
    averaging = AveragingConfig(max_round_s=7200.0, outer_learning_rate=1.0, outer_momentum=0.0)
    return replace(run, train=train, averaging=averaging)


def write_small_model(name: str, text: str, folder: Path) -> torch.Tensor:
    """Returns the rows of the text in the model's new ids. The last id stands for all rare tokens."""
    ids = torch.tensor(AutoTokenizer.from_pretrained(name)(text).input_ids)
    kept = torch.bincount(ids).argsort(descending=True, stable=True)[:VOCABULARY]
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    for table in {model.get_input_embeddings().weight, model.get_output_embeddings().weight}:
        table.data = table.data[kept]
    model.config.vocab_size = len(kept)
    model.save_pretrained(folder)
    new_ids = torch.full((int(ids.max()) + 1,), len(kept) - 1)
    new_ids[kept] = torch.arange(len(kept))
    return new_ids[ids].unfold(0, ROW_TOKENS, ROW_TOKENS)


@torch.no_grad()
def loss_of(model: Any, rows: torch.Tensor) -> float:
    return float(model.eval()(rows, labels=rows).loss)


def train(run: RunConfig, rows: torch.Tensor, *, peers: int, rounds: int) -> Any:
    run = replace(run, averaging=replace(run.averaging, tokens_per_round=run.train.total_tokens // rounds))
    period_s = STEP_S * run.train.steps / peers / rounds
    share = LINE_SHARE if peers > PUBLISHED_PEERS else LINE_SHARE / 10
    line = Line(0, rtt_s=0.01, upload_s=share * period_s, scale=1000)
    source: Any = SimpleNamespace(run=run)
    with RowSimulation(build_held_model(run), source, [PeerPlan(STEP_S)] * peers, line) as swarm:
        order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(run.seed))
        swarm.batches = iter(rows[order].repeat(2, 1).split(run.train.batch_sequences))
        swarm.run_until(1.0)
        print(f"{peers} peers, {swarm.states[0].version} rounds, {swarm.figures()['tokens']:,} tokens: ", end="")
        return swarm.model()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--peers", type=int, default=16)
    parser.add_argument("--rounds", type=int, nargs=2, default=(100, 270), metavar=("PRESET", "PUBLISHED"))
    parser.add_argument("--steps", type=int, default=3200, help="of all peers together")
    options = parser.parse_args()
    torch.set_num_threads(1)
    preset = load_run(run_file("gpt-jt"))
    tokens = options.steps * ROW_TOKENS
    schedule = replace(
        preset.train,
        sequence_length=ROW_TOKENS,
        batch_sequences=1,
        total_tokens=tokens,
        warmup_tokens=tokens * preset.train.warmup_tokens // preset.train.total_tokens,
    )
    with common.workspace() as folder:
        rows = write_small_model(options.model, options.text.read_text(encoding="utf-8")[:2_000_000], folder)
        test, rest = rows.tensor_split([TEST_ROWS])
        run = RunConfig(
            name="many-peers",
            model=ModelConfig(source=str(folder)),
            data=DataConfig(stdlib=True),
            fragments=2,
            train=schedule,
            averaging=preset.averaging,
        )
        print(f"before: {loss_of(build_held_model(run).model, test):.4f}", flush=True)
        swarms = (run, options.peers), (as_published(run), PUBLISHED_PEERS)
        for (one, peers), rounds in zip(swarms, options.rounds, strict=True):
            print(f"{loss_of(train(one, rest, peers=peers, rounds=rounds), test):.4f}", flush=True)


if __name__ == "__main__":
    main()
