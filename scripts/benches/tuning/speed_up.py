"""How much sooner do several peers reach the score of one tuned process?

Swarms have the settings that the one-line start chooses, with --private and --share-text, and run on a simulated clock
(simulation.py). The baseline is a plain AdamW loop over the same rows and epochs, at the speed of the fastest peer.
Its learning rate and batch size are the best of a small grid on the first seed.

The target is the baseline's final score less the tolerance. Both sides are scored at several points of their runs; the
curves are averaged over the seeds, and the time at which each reaches the target is interpolated.
"""

import argparse
import itertools
import statistics
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.public_tasks import TASKS, Task, task_folder
from benches.simulation import Line, PeerPlan, Simulation
from benches.tuning import real_swarm
from swarm.averaging.state import outer_step
from swarm.config import AccessConfig, AveragingConfig, RunConfig, canonical_json
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.host.hardware.malloc import keep_freed_memory
from swarm.launch.chosen_text import choose_text
from swarm.launch.settings import choose_settings
from swarm.model.architecture import architecture
from swarm.model.base.cpu_panels import has_panel_kernel
from swarm.shared_data.shared_stream import SharedStream, TextRows
from swarm.train.held_model import build_held_model
from swarm.train.memory.base_placement import add_base_panels
from swarm.train.step.training_step import TrainingStep

NAME = "speed-up"
HELP = "time until 1 to 16 peers reach the score of one tuned process, on public data and a simulated clock"
MODEL = "EleutherAI/pythia-14m"
LINE = Line(upload_bytes_per_s=20e6 / 8, rtt_s=0.08)
TOKENS_PER_S = {"cpu": 1_280, "gpu": 10_240}
"""of the fastest peer: 0.2 s and 0.025 s for a step of 256 tokens"""
SCORED_AT = (0.5, 0.65, 0.8, 1.0)
"""shares of a run"""
TOLERANCE_POINTS, TOLERANCE_LOSS = 2.0, 0.01
BASELINE_BETAS = (0.9, 0.999)
BASELINES = ("1:1", "0.5:1", "2:1", "1:2")
CHURN, CHURN_STAYS = "churn", ((0.0, 0.6), (0.2, 0.6), (0.2, 1.0), (0.3, 1.0))
"""shares of the run at which each peer joins and leaves"""
SWARMS = ("1", "2", "4", "8", "16", CHURN, "30:1:1", "4:2:1:1")

Curve = list[dict[str, float]]
"""`seconds`, `right` and `loss` at each of `SCORED_AT`"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--task", default="banking77", choices=list(TASKS))
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id ({MODEL})")
    parser.add_argument("--lora", action="store_true", help="train adapters instead of all weights")
    parser.add_argument("--rank", type=int, help="of the adapters; their alpha stays the default")
    parser.add_argument(
        "--swarms",
        nargs="*",
        default=list(SWARMS),
        metavar="PEERS",
        help=f"a number of equal peers, their speeds, or {CHURN}: 1, then 4, then 2 peers ({' '.join(SWARMS)})",
    )
    parser.add_argument(
        "--baselines",
        nargs="+",
        default=list(BASELINES),
        metavar="RATE:BATCH",
        help=f"to choose from, as multiples of the swarm's learning rate and batch ({' '.join(BASELINES)})",
    )
    parser.add_argument("--device", default="cpu", choices=list(TOKENS_PER_S), help="whose step time is simulated")
    parser.add_argument(
        "--upload-steps",
        nargs="+",
        type=float,
        default=[],
        metavar="STEPS",
        help="instead of 20 Mbit/s, connections on which a round of all fragments takes this many steps to upload",
    )
    parser.add_argument("--rows", type=int, help="train on only this many rows, for a short run")
    parser.add_argument("--test-rows", type=int, help="score only this many rows")
    parser.add_argument("--open", action="store_true", help="without --private, and the owner is not a peer")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings of the swarms")
    real_swarm.add_arguments(parser)


def plans_of(swarm: str, step_s: float) -> list[PeerPlan]:
    if swarm == CHURN:
        return [PeerPlan(step_s, *stay) for stay in CHURN_STAYS]
    speeds = [float(speed) for speed in swarm.split(":")] if ":" in swarm else [1.0] * int(swarm)
    return [PeerPlan(step_s * max(speeds) / speed) for speed in speeds]


class Trial:
    """One run config on one task."""

    def __init__(self, run: RunConfig, task: Task, folder: Path) -> None:
        self._run, self._task = run, task
        vocabulary = architecture(run).get_text_config().vocab_size
        self._tokenizer, self._held = load_tokenizer(run, rows=vocabulary), build_held_model(run)
        if run.model.lora is not None and has_panel_kernel():
            add_base_panels(self._held.model)
        chunks = Path(tempfile.mkdtemp(dir=folder))
        store = ChunkStore.open(chunks, write_shared_text(run, chunks))
        self._rows = TextRows(run, store, self._tokenizer, vocabulary=vocabulary)

    def alone(self) -> Curve:
        """The seconds of this curve are tokens, so that it serves for any device."""
        run, held, tokens, curve = self._run, self._held, 0, []
        inner, stream = TrainingStep(held.stage, held.fragments, run), SharedStream(self._rows, reader="alone")
        for share in SCORED_AT:
            held.model.train()
            while tokens < share * run.train.total_tokens:
                batch = stream.next_batch(run.train.batch_sequences)
                inner.forward_backward(batch)
                inner.step(outer_step.learning_rate(run, tokens))
                tokens += batch.numel()
            curve.append(self._point(held.model, seconds=tokens))
        return curve

    def swarm(self, plans: Sequence[PeerPlan], line: Line) -> Curve:
        curve = []
        with Simulation(self._held, self._rows, plans, line) as swarm:
            for share in SCORED_AT:
                swarm.run_until(share)
                curve.append(self._point(swarm.model(), **swarm.figures()))
        return curve

    def _point(self, model: Any, **figures: float) -> dict[str, float]:
        return figures | self._task.score(model, self._tokenizer)._asdict()


def as_baseline(run: RunConfig, factors: str) -> RunConfig:
    rate, batch = factors.split(":")
    return replace(
        run,
        averaging=AveragingConfig(),
        train=replace(
            run.train,
            learning_rate=run.train.learning_rate * float(rate),
            betas=BASELINE_BETAS,
            batch_sequences=run.train.batch_sequences * int(batch),
        ),
    )


def measure(options: argparse.Namespace) -> dict[str, Any]:
    torch.set_num_threads(1)
    keep_freed_memory()
    if options.real is not None:
        return real_swarm.measure(
            options, real_swarm.DEFAULT_SWARMS if options.swarms == list(SWARMS) else options.swarms
        )
    task = TASKS[options.task](task_folder(options.data, options.task))
    if options.quick:
        task = replace(task, train=task.train[:100], test=task.test[:20])
    task = replace(task, train=task.train[: options.rows], test=task.test[: options.test_rows])
    kept, seeds = Kept(options.out.with_suffix("")), range(1 if options.quick else options.seeds)
    tokens_per_s = TOKENS_PER_S[options.device]
    with common.workspace() as folder:
        task.write(folder / "text.jsonl")
        text = choose_text(str(folder / "text.jsonl"))
        given = {"model.lora.rank": options.rank} if options.rank else {}
        chosen, _ = choose_settings(text, options.model, lora=options.lora, chat=False, given=given)

        def curve_of(run: RunConfig, seed: int, what: str, train: Callable[[Trial], Curve]) -> Curve:
            run = replace(run, seed=seed)
            key = f"{options.task} {len(task.test)} {what} {canonical_json(run).decode().replace(str(folder), '')}"
            if (found := kept.figures(key)) is None:
                kept.keep(key, found := {"curve": train(Trial(run, task, folder))})
            print(f"  seed {seed}  {what}, rate {run.train.learning_rate}: {found['curve'][-1]}", flush=True)
            return list(found["curve"])

        def baseline(factors: str, seed: int) -> Curve:
            curve = curve_of(as_baseline(chosen, factors), seed, "baseline", Trial.alone)
            return [{**point, "seconds": point["seconds"] / tokens_per_s} for point in curve]

        best = min(options.baselines, key=lambda factors: baseline(factors, 0)[-1]["loss"])
        curves = {f"one process ({best})": [baseline(best, seed) for seed in seeds]}
        run = common.changed(chosen, common.settings(options.set))
        run = run if options.open else replace(run, access=AccessConfig(join="invite"))
        step_s = run.train.sequence_length * run.train.batch_sequences / tokens_per_s
        for swarm, steps in itertools.product(options.swarms, options.upload_steps or [None]):
            name = swarm if steps is None else f"{swarm}, uploads of {steps:g} steps"
            line = LINE if steps is None else replace(LINE, upload_s=steps * step_s)
            train = partial(Trial.swarm, plans=plans_of(swarm, step_s), line=line)
            curves[name] = [curve_of(run, seed, f"swarm {name} {options.device}", train) for seed in seeds]
    return {"task": options.task, "by_loss": task.by_loss, "curves": curves}


def mean_curve(curves: Sequence[Curve]) -> Curve:
    return [
        {key: statistics.fmean(point[key] for point in points) for key in points[0]}
        for points in zip(*curves, strict=True)
    ]


def seconds_to(curve: Curve, baseline: Curve, *, by_loss: bool) -> float | None:
    """When `curve` comes within the tolerance of the baseline's final score; None if it never does."""
    final = baseline[-1]
    gaps = [
        point["loss"] - final["loss"] * (1 + TOLERANCE_LOSS)
        if by_loss
        else final["right"] - TOLERANCE_POINTS - point["right"]
        for point in curve
    ]
    if gaps[0] <= 0:
        return curve[0]["seconds"]
    for (before, early), (after, late) in itertools.pairwise(zip(gaps, curve, strict=True)):
        if after <= 0:
            return early["seconds"] + (late["seconds"] - early["seconds"]) * before / (before - after)
    return None


def table(result: Mapping[str, Any]) -> str:
    if "real" in result:
        return real_swarm.table(result)
    means = {name: mean_curve(curves) for name, curves in result["curves"].items()}
    baseline, rows = next(iter(means.values())), []
    alone_s = seconds_to(baseline, baseline, by_loss=result["by_loss"])
    for name, curves in result["curves"].items():
        end, reached_s = means[name][-1], seconds_to(means[name], baseline, by_loss=result["by_loss"])
        rows.append(
            [
                name,
                ", ".join(f"{curve[-1]['right']:.1f}" for curve in curves),
                f"{end['loss']:.3f}",
                f"{alone_s / reached_s:.2f}" if alone_s and reached_s else "not reached",
                f"{baseline[-1]['seconds'] / end['seconds']:.2f}",
                f"{end.get('counted', 1):.0%}",
            ]
        )
    header = ["peers", "% right, each seed", "loss", "times sooner at the score", "at the end", "least counted"]
    return tables.markdown(header, rows)
