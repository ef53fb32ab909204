"""Does a mixture of two models that were trained apart end better than one of them?

One process trains adapters to a common point. Two sides continue from there with their own order of the rows, and meet.
Each way to join them is scored, trained to the end of the run with the first side's optimizer, and scored again.
"""

from __future__ import annotations

import argparse
import copy
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from benches import options as common
from benches import table as tables
from benches.public_tasks import TASKS, task_folder
from benches.quality.lockstep import inner_optimizer
from benches.tuning.speed_up import MODEL
from swarm.averaging.state import outer_step
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.stream.shared_stream import SharedStream, TextRows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.host.hardware.malloc import keep_freed_memory
from swarm.model.architecture import architecture
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.settings import choose_settings
from swarm.train.holding.held_model import build_held_model, load_states

NAME = "reunion"
HELP = "mixtures of two models that were trained apart, when they meet and at the end of the run"

Join = Callable[[int, torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]
"""(fragment, its weights at the split, of the first side, of the second side) -> the weights that continue"""
JOINS: dict[str, Join] = {
    **{
        f"{share:.0%} of the second side": lambda index, start, one, other, share=share: one.lerp(other, share)
        for share in (0.0, 0.25, 0.5, 0.75, 1.0)
    },
    "fragments from both in turn": lambda index, start, one, other: (one, other)[index % 2],
    "both updates added": lambda index, start, one, other: one + other - start,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--rows", type=int, default=3000, help="of banking77 (3000)")
    parser.add_argument("--split", type=float, default=0.2, help="share of the run at which the sides part (0.2)")
    parser.add_argument("--meet", type=float, default=0.7, help="share of the run at which they meet (0.7)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    torch.set_num_threads(1)
    keep_freed_memory()
    task = TASKS["banking77"](task_folder(options.data, "banking77"))
    task = replace(task, train=task.train[: options.rows])
    if options.quick:
        task = replace(task, train=task.train[:100], test=task.test[:20])
    with common.workspace() as folder:
        task.write(folder / "text.jsonl")
        run, _ = choose_settings(choose_text(str(folder / "text.jsonl")), MODEL, lora=True, chat=False)
        vocabulary = architecture(run).get_text_config().vocab_size
        tokenizer, held = load_tokenizer(run, rows=vocabulary), build_held_model(run)
        (chunks := folder / "chunks").mkdir()
        store = ChunkStore.open(chunks, write_shared_text(run, chunks))

        def new_stream(seed: int) -> SharedStream:
            return SharedStream(TextRows(replace(run, seed=seed), store, tokenizer, vocabulary=vocabulary), reader="a")

        def train(side: Any, start: float, end: float, stream: SharedStream) -> dict[int, torch.Tensor]:
            held, inner = side
            held.model.train()
            tokens = int(start * run.train.total_tokens)
            while tokens < end * run.train.total_tokens:
                batch = stream.next_batch(run.train.batch_sequences)
                inner.forward_backward(batch)
                inner.step(outer_step.learning_rate(run, tokens))
                tokens += batch.numel()
            return {index: one.flatten(dict(held.model.named_parameters())) for index, one in held.layouts.items()}

        first, stream = (held, inner_optimizer(held, run, compiled=False)), new_stream(0)
        start = train(first, 0.0, options.split, stream)
        other = train(copy.deepcopy(first), options.split, options.meet, new_stream(1))
        one, scores = train(first, options.split, options.meet, stream), {}
        for name, join in JOINS.items():
            side = copy.deepcopy(first)
            load_states(
                side[0],
                [
                    replace(state, weights=join(index, start[index], one[index], other[index]))
                    for index, state in held.states.items()
                ],
            )
            at_reunion = task.score(side[0].model, tokenizer)
            train(side, options.meet, 1.0, new_stream(2))
            scores[name] = [*at_reunion, *task.score(side[0].model, tokenizer)]
            print(f"  {name}: {scores[name]}", flush=True)
    return {"tokens": run.train.total_tokens, "fragments": run.fragments, "scores": scores}


def table(result: Mapping[str, Any]) -> str:
    rows = [
        [name, f"{right:.1f}", f"{loss:.3f}", f"{last_right:.1f}", f"{last_loss:.3f}"]
        for name, (right, loss, last_right, last_loss) in result["scores"].items()
    ]
    return tables.markdown(["continues from", "% right when they meet", "loss", "% right at the end", "loss"], rows)
