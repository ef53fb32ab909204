"""A list of ideas for averaging, each against one synchronous process with the same batches: loss and right answers.

Ideas are in a YAML file (ideas.yaml). All run with one seed before any runs with the next, on all cores or on a GPU.
An idea that is far behind in the middle of a run is stopped, and gets no more seeds. Results are kept beside the JSON
file, so a longer list or another seed costs only what is new. After a change to the code, delete that folder.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import multiprocessing
import os
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from benches import table as tables
from benches.kept import Kept

from experiments.quality.yardstick_trial import SIZES, Idea, Pretrained, Size, Yardstick, gap_percent
from swarm.config.reader import dataclass_from_dict, load_yaml
from swarm.errors import ConfigError
from swarm.host.hardware.device import choose_device

QUICK_SIZE, QUICK_STEPS = Size(4, 32, 300, 3e-3), 12
Starmap = Callable[..., Iterable[object]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="*", metavar="IDEA", help="which of the list (all; adapters need --model)")
    parser.add_argument("--ideas", type=Path, default=Path(__file__).with_name("ideas.yaml"), help="the list")
    parser.add_argument("--size", choices=SIZES, default="1M", help="parameters of the model (1M)")
    parser.add_argument("--model", metavar="ID", help="a pretrained model in place of --size: a hub id or a folder")
    parser.add_argument("--learning-rate", type=float, default=1e-4, help="of the one process, with --model (0.0001)")
    parser.add_argument("--steps", type=int, default=1200, help="of a run (1200)")
    parser.add_argument("--sequences", type=int, default=16, help="of one step of all peers together (16)")
    parser.add_argument("--sequence-length", type=int, default=32, metavar="N", help="tokens (32)")
    parser.add_argument("--seeds", type=int, default=3, help="how many (3)")
    parser.add_argument("--device", default="auto", help="where the models are (auto)")
    parser.add_argument("--jobs", type=int, metavar="N", help="runs at once (one for each core, or one on a GPU)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    ideas, (device, _) = chosen_ideas(options), choose_device(options.device, 1)
    size: Size | Pretrained = QUICK_SIZE if options.quick else SIZES[options.size]
    steps = QUICK_STEPS if options.quick else options.steps
    if options.model:
        size = Pretrained(options.model, options.learning_rate)
    kept = Kept(options.out.with_suffix(".kept"))
    stick = Yardstick(size, steps, options.sequences, options.sequence_length, kept, device, options.quick)
    for name, idea in ideas.items():  # a mistake shows now, not after hours
        if options.sequences % idea.peers:
            why = f"a step has {options.sequences} sequences"
            raise ConfigError(f"the {idea.peers} peers of {name} cannot share a step", why=why, do="change --sequences")
        stick.run_of(idea, 0)
    rows: dict[str, list[dict[str, Any]]] = {name: [] for name in ideas}
    with _workers(options.jobs or (device.type == "cpu" and os.cpu_count()) or 1) as workers:
        for seed in range(options.seeds):
            _measure_all(workers, stick, (idea.checkpoint() for idea in ideas.values() if idea.trained), seed)
            _measure_all(workers, stick, (idea.baseline() for idea in ideas.values()), seed)
            _measure_all(workers, stick, ideas.values(), seed)
            for name, idea in ideas.items():
                rows[name].append({"swarm": stick.figures(idea, seed), "alone": stick.figures(idea.baseline(), seed)})
            ideas = {name: idea for name, idea in ideas.items() if "loss" in rows[name][-1]["swarm"]}
    return {"size": vars(size), "steps": steps, "step_tokens": stick.sequences * stick.sequence_length, "rows": rows}


def chosen_ideas(options: argparse.Namespace) -> dict[str, Idea]:
    """Those that are named, or all of the list that the model can have. Raises ConfigError."""
    ideas = read_ideas(options.ideas, options.names)
    if options.model:
        return {name: replace(idea, trained=False) for name, idea in ideas.items()}  # it is the checkpoint
    return {name: idea for name, idea in ideas.items() if options.names or not idea.lora} or ideas


def read_ideas(file: Path, names: Sequence[str]) -> dict[str, Idea]:
    """Raises ConfigError."""
    document = load_yaml(file)
    if not isinstance(document, dict):
        raise ConfigError(f"{file} is no list of ideas", do="write one a line, such as `mine: {ratio: 500, peers: 8}`")
    if unknown := set(names) - set(document):
        raise ConfigError(f"{file} has no idea {min(unknown)!r}", do=f"choose from: {', '.join(map(str, document))}")
    return {
        name: dataclass_from_dict(Idea, document[name], origin=str(file), at=f"{name}.") for name in names or document
    }


@contextlib.contextmanager
def _workers(jobs: int) -> Iterator[Starmap]:
    if jobs == 1:
        yield itertools.starmap
        return
    spawn = multiprocessing.get_context("spawn")  # a forked process cannot use the GPU
    with spawn.Pool(jobs, torch.set_num_threads, (1,)) as pool:
        yield functools.partial(pool.starmap, chunksize=1)


def _measure_all(workers: Starmap, stick: Yardstick, ideas: Iterable[Idea], seed: int) -> None:
    different = {repr(idea): (idea, seed) for idea in ideas}
    list(workers(stick.figures, different.values()))


def table(result: Mapping[str, Any]) -> str:
    header = [
        "idea",
        "less than bf16 DDP",
        "rounds",
        "gap of each seed, %",
        "mean +- standard error",
        "loss alone",
        "right answers, %",
        "alone, %",
    ]
    rows = [[name, *_cells(seeds)] for name, seeds in result["rows"].items()]
    return f"{tables.markdown(header, rows)}\n\n{result['steps']:,} steps of {result['step_tokens']:,} tokens"


def _cells(seeds: Sequence[Mapping[str, Any]]) -> list[str]:
    if "loss" not in seeds[-1]["swarm"]:
        gap = gap_percent(seeds[-1]["swarm"], seeds[-1]["alone"], "middle_loss")
        return ["", "", f"stopped: {gap:+.1f} in the middle of seed {len(seeds) - 1}", "", "", "", ""]
    gaps = [gap_percent(one["swarm"], one["alone"]) for one in seeds]
    swarm, alone = (tables.spreads([one[side] for one in seeds]) for side in ("swarm", "alone"))
    noise = f" +- {statistics.stdev(gaps) / len(gaps) ** 0.5:.2f}" if len(gaps) > 1 else ""
    return [
        tables.shown(swarm.get("less_than_ddp"), digits=0),
        tables.shown(swarm.get("rounds"), digits=0),
        ", ".join(f"{gap:+.2f}" for gap in gaps),
        f"{statistics.mean(gaps):+.2f}{noise}",
        tables.shown(alone["loss"], digits=3),
        *(tables.shown(one["right_percent"], digits=0) for one in (swarm, alone)),
    ]
