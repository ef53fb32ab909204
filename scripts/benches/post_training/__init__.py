"""Does a swarm learn from rewards and from preferences, and how does it compare with TRL?

Swarms have the settings that the one-line start chooses for one pass over the data, and run on the simulated clock of
`speed-up`. TRL gets the same rows, adapters, learning rate and batch size, in fp32 on the same single thread.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from benches import options as common
from benches import table as tables
from benches.post_training.tasks import ArtistTask, SlotTask, SolutionTask
from benches.post_training.trainers import SwarmTrainers, train_with_trl
from benches.simulation import PeerPlan, Simulation
from benches.tuning.speed_up import LINE
from swarm.config import AccessConfig, RunConfig
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.stream.shared_stream import TextRows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.host.hardware.malloc import keep_freed_memory
from swarm.model.architecture import architecture
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.settings import HELD_OUT_PERCENT, choose_settings
from swarm.train.holding.held_model import build_held_model

NAME = "post-training"
HELP = "GRPO and DPO on public data: held-out scores of swarms, of shuffled rewards and of TRL"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TASKS = {"grpo": ArtistTask, "grpo-slots": SlotTask, "dpo": SolutionTask}
SYSTEMS = {
    "grpo": ["untrained", "1", "4", "shuffled", "trl"],
    "grpo-slots": ["untrained", "1", "4"],
    "dpo": ["untrained", "3", "trl"],
}
STEP_S = 3.0
"""on the simulated clock: about what a step of either task takes on one core"""
GAIN_POINTS = 15.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("objective", choices=list(TASKS))
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id ({MODEL})")
    parser.add_argument(
        "--systems",
        nargs="+",
        metavar="NAME",
        help="untrained, a number of peers, trl, or shuffled: one peer whose rewards are shuffled (default: all)",
    )
    parser.add_argument("--rows", type=int, default=800, help="to train on")
    parser.add_argument("--test-rows", type=int, default=200)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument(
        "--scored-at",
        type=float,
        nargs="+",
        default=[0.1, 0.25, 0.5, 1.0],
        metavar="SHARE",
        help="shares of its run at which a swarm is scored; it stops after the last",
    )
    parser.add_argument("--trl-steps", type=int, help="stop TRL after these, and report only its speed")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings of the runs")


def measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    torch.set_num_threads(1)
    keep_freed_memory()
    sizes = (24, 4) if options.quick else (options.rows, options.test_rows)
    task, rows = TASKS[options.objective](options.data, *sizes), []
    with common.workspace() as folder:
        task.write(folder / "rows.jsonl")
        chosen, _ = choose_settings(
            choose_text(str(folder / "rows.jsonl")), options.model, lora=True, chat=False, epochs=1, reward=task.reward
        )
        chosen = replace(common.changed(chosen, common.settings(options.set)), access=AccessConfig(join="invite"))
        sources = {name: replace(one, held_out_percent=HELD_OUT_PERCENT) for name, one in chosen.sources.items()}
        chosen = replace(chosen, sources=sources)  # the task has test rows of its own
        print(chosen.phases[0], chosen.train, chosen.averaging, sep="\n", flush=True)
        task.prepare(build_held_model(chosen).model, load_tokenizer(chosen), chosen)
        for system in options.systems or SYSTEMS[options.objective]:
            for seed in options.seeds[:1] if options.quick or system == "untrained" else options.seeds:
                curve = []
                for point in points_of(system, replace(chosen, seed=seed), task, options, folder / f"{system}-{seed}"):
                    print(f"  {system}, seed {seed}: {point}", flush=True)
                    curve.append(point)
                rows.append({"system": system, "seed": seed, "curve": curve})
    return rows


def points_of(system: str, run: RunConfig, task: Any, options: argparse.Namespace, folder: Path) -> Any:
    """Yields the scores of one training run."""
    if system == "untrained":
        yield task.score(build_held_model(run).model)
    elif system == "trl":
        model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
        model, speed = train_with_trl(model, run, task, folder, steps=options.trl_steps)
        yield {**({} if options.trl_steps else task.score(model)), **speed}
    else:
        held, store = build_held_model(run), ChunkStore.open(folder, write_shared_text(run, folder))
        vocabulary, peers = architecture(run).get_text_config().vocab_size, 1 if system == "shuffled" else int(system)
        text = TextRows(run, store, load_tokenizer(run), vocabulary=vocabulary)
        with (
            SwarmTrainers(run, shuffles=system == "shuffled") as trainers,
            Simulation(held, text, [PeerPlan(STEP_S)] * peers, LINE, make_inner=trainers.make) as swarm,
        ):
            cpu_s = 0.0
            for share in options.scored_at:
                began = time.process_time()
                swarm.run_until(share)
                cpu_s += time.process_time() - began
                yield {
                    **task.score(swarm.model()),
                    "seconds": round(swarm.now_s, 1),
                    "steps": trainers.steps,
                    "cpu_s_per_step": round(cpu_s / trainers.steps, 2),
                    **trainers.stats(),
                }


def seconds_to_gain(curve: Sequence[Mapping[str, float]], start: float) -> float | None:
    """When the accuracy first is `GAIN_POINTS` above `start`, by interpolation; None if it never is."""
    right, seconds = start, 0.0
    for point in (point for point in curve if "seconds" in point):
        if point["right"] >= start + GAIN_POINTS:
            return seconds + (point["seconds"] - seconds) * (start + GAIN_POINTS - right) / (point["right"] - right)
        right, seconds = point["right"], point["seconds"]
    return None


def table(result: Sequence[Mapping[str, Any]]) -> str:
    columns = {
        "right": "% right",
        "content": "% with the name",
        "format": "% well-formed",
        "ended": "% ended",
        "repeated": "% repeated trigrams",
        "cpu_s_per_step": "CPU seconds per step",
    }
    columns = {key: name for key, name in columns.items() if any(key in row["curve"][-1] for row in result)}
    start = next((row["curve"][0].get("right") for row in result if row["system"] == "untrained"), None)
    lines = []
    for system in dict.fromkeys(row["system"] for row in result):
        curves = [row["curve"] for row in result if row["system"] == system]
        cells = [", ".join(f"{curve[-1][key]:.1f}" for curve in curves if key in curve[-1]) for key in columns]
        times = [seconds_to_gain(curve, start) for curve in curves if start is not None]
        lines.append([system, *cells, f"{statistics.fmean(filter(None, times)):.0f}" if times and all(times) else ""])
    return tables.markdown(["peers", *columns.values(), f"simulated seconds to +{GAIN_POINTS:g} points"], lines)
