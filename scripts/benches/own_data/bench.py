"""Three friends who each keep different rows, beside one peer that has all of them.

Each friend has a third of banking77's intents, or with `--tasks` a task of their own. The owner's model is scored on
each friend's test rows. All options of the run are the defaults of `swarm start`.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import shutil
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from benches import table as tables
from benches.kept import Kept
from benches.own_data.evening import play_evening
from benches.own_data.flower import train_flower
from benches.own_data.real import RealSwarm
from benches.own_data.simulated import Friends, Person
from benches.public_tasks import TASKS, Pair, Task, task_folder
from benches.tuning.speed_up import MODEL
from transformers import AutoTokenizer

from swarm.host.hardware.malloc import keep_freed_memory

NAME = "own-data"
HELP = "three friends who each keep different rows, beside one peer with all of them"
CASES = ("pooled", "equal", "fast-owner", "shared", "late", "returns", "never-returns", "pooled-small", "small-owner")
RATIO_CASES = ("pooled-20:1", "20:1", "pooled-100:1", "100:1")
"""The owner has the rows of two friends, and the third has a text that is so much smaller"""
LATE_CASES = ("late-20:1", "late-100:1")
"""The same, but the small text comes after the end. Always simulated"""
EVENING = "evening"
"""Always with real peers, in the lab (evening.py)"""
FRIENDS, LEAVER, SMALL_ROWS = 3, 2, 300


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id ({MODEL})")
    parser.add_argument("--cases", nargs="*", choices=[*CASES, *RATIO_CASES, *LATE_CASES, EVENING], default=list(CASES))
    parser.add_argument(
        "--flower", nargs="+", default=[], metavar="RATE:ROUNDS:EPOCHS", help="also FedAvg; flower.py has its setup"
    )
    parser.add_argument("--tasks", nargs=FRIENDS, choices=list(TASKS), help="one for each friend")
    parser.add_argument("--rows", type=int, help="of each friend, at most")
    parser.add_argument("--test-rows", type=int, help="of each friend, at most")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument(
        "--real", type=float, metavar="TOKENS_PER_S", help="real peers of this speed, or inf, instead of a simulation"
    )


def friends_tasks(options: argparse.Namespace) -> list[Task]:
    tasks = [TASKS[name](task_folder(options.data, name)) for name in options.tasks or ["banking77"]]
    if not options.tasks:
        [task] = tasks
        labels = sorted({answer for _, answer in task.train})
        tasks = [
            Task(*([row for row in rows if row[1] in labels[friend::FRIENDS]] for rows in (task.train, task.test)))
            for friend in range(FRIENDS)
        ]
    rows, test_rows = (40, 5) if options.quick else (options.rows, options.test_rows)
    return [replace(task, train=task.train[:rows], test=task.test[:test_rows]) for task in tasks]


def people_of(case: str, a: list[Pair], b: list[Pair], c: list[Pair]) -> list[Person]:
    if case in LATE_CASES:
        owner, friend = people_of(case.removeprefix("late-"), a, b, c)
        return [owner, replace(friend, joins_at=math.inf)]
    if case in RATIO_CASES:
        ratio = int(case.removeprefix("pooled-").removesuffix(":1"))
        small = c[: max(2, len(a + b) // ratio)]
        return [Person(a + b + small)] if case.startswith("pooled") else [Person(a + b), Person(small)]
    return {
        "pooled": [Person(a + b + c)],
        "pooled-small": [Person(a[:SMALL_ROWS] + b + c)],
        "small-owner": [Person(a[:SMALL_ROWS]), Person(b), Person(c)],
        "fast-owner": [Person(a, speed=2), Person(b, speed=0.5), Person(c, speed=0.5)],
        "late": [Person(a), Person(b), Person(c, joins_at=0.4)],
    }.get(case, [Person(a), Person(b), Person(c)])


def play(options: argparse.Namespace, tasks: Sequence[Task], case: str, seed: int, folder: Path) -> dict[str, Any]:
    def scores(model: Any) -> dict[str, list[float]]:
        found = [task.score(model, tokenizer) for task in tasks]
        return {"right": [one.right for one in found], "loss": [one.loss for one in found]}

    tokenizer, people = AutoTokenizer.from_pretrained(options.model), people_of(case, *(task.train for task in tasks))
    if case == EVENING:
        texts = [task.train for task in tasks]
        model, figures = play_evening(options.model, texts, folder, seed=seed, tokens_per_s=options.real)
        return figures | scores(model)
    if case.startswith("flower "):
        rate, rounds, epochs = case.removeprefix("flower ").split(":")
        clients = [task.train for task in tasks]
        result = train_flower(
            options.model, clients, rate=float(rate), rounds=int(rounds), epochs=int(epochs), seed=seed
        )
        return {"bytes": result.bytes_sent, "seconds": result.seconds} | scores(result.model)
    if case in LATE_CASES:
        with Friends(options.model, people, folder, share_text=False, seed=seed) as late:
            late.run_until(1)
            late.admit_latecomers()
            late.run_until(1)
            return late.figures() | scores(late.model())
    settings, figures = {"share_text": case == "shared", "seed": seed}, {}
    with contextlib.ExitStack() as stack:
        if options.real:
            swarm = RealSwarm(options.model, people, folder, **settings, tokens_per_s=options.real)
            stack.callback(swarm.close)
        else:
            swarm = stack.enter_context(Friends(options.model, people, folder, **settings))
        if case in ("returns", "never-returns"):
            swarm.run_until(0.5)
            swarm.leave(LEAVER)
            if case == "never-returns":
                figures["at_departure"] = scores(swarm.model(LEAVER))
            swarm.wait()
            if case == "returns":
                swarm.resume(LEAVER)
        if case == "never-returns":
            swarm.stop()
        else:
            swarm.run_until(1)
        return figures | swarm.figures() | scores(swarm.model())


def measure(options: argparse.Namespace) -> dict[str, list[dict[str, Any]]]:
    torch.set_num_threads(1)
    keep_freed_memory()
    tasks, folder = friends_tasks(options), options.out.absolute().with_suffix("")
    sizes, found = [(len(task.train), len(task.test)) for task in tasks], {}
    for seed in range(1 if options.quick else options.seeds):
        for case in [*options.cases, *(f"flower {one}" for one in options.flower)]:
            key = f"{options.model} {options.tasks} {sizes} {options.real} {case} {seed}"
            if (figures := Kept(folder).figures(key)) is None:
                shutil.rmtree(work := folder / f"{case}-{seed}", ignore_errors=True)  # of an interrupted attempt
                work.mkdir(parents=True)
                Kept(folder).keep(key, figures := play(options, tasks, case, seed, work))
            print(f"  {case}, seed {seed}: {figures}", flush=True)
            found.setdefault(case, []).append(figures)
    return found


def table(result: Mapping[str, Sequence[Mapping[str, Any]]]) -> str:
    def row(name: str, seeds: Sequence[Mapping[str, Any]]) -> list[str]:
        right, loss = (
            [*map(statistics.fmean, zip(*(s[key] for s in seeds), strict=True))] for key in ("right", "loss")
        )
        costs = [
            f"{statistics.fmean(one[key] for one in seeds) / unit:.0f}" if key in seeds[0] else ""
            for key, unit in (("tokens", 1e3), ("bytes", 1e6), ("seconds", 1))
        ]
        by_friend = " / ".join(f"{one:.1f}" for one in right), " / ".join(f"{one:.3f}" for one in loss)
        return [name, f"{statistics.fmean(right):.1f}", *by_friend, *costs]

    rows = []
    for case, seeds in result.items():
        if "at_departure" in seeds[0]:
            rows.append(row(f"{case}, at the departure", [one["at_departure"] for one in seeds]))
        rows.append(row(case, seeds))
    return tables.markdown(["case", "% right", "by friend", "loss", "thousand tokens", "MB sent", "seconds"], rows)
