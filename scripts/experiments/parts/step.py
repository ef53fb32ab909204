"""Tokens a second of a peer's inner steps, beside a plain loop and beside an older commit, without a network.

Each way has a process with one thread (step_worker.py). They take turns, and ratios are those within a turn, so that a
machine whose speed drifts does not matter. Operations, bytes and arithmetic are counted, which needs no GPU.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benches import options as common
from benches import table as tables
from benches.commands import ROOT, unpacked

from experiments.parts import step_worker
from experiments.parts.step_worker import CASES, WAYS
from swarm.errors import SwarmError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--case", nargs="+", choices=CASES, default=["demo", "19M"], help="which models (demo 19M)")
    parser.add_argument("--way", nargs="+", choices=WAYS, default=WAYS, help="plain ones train all with AdamW (all)")
    parser.add_argument("--against", metavar="COMMIT", help="the peer of this commit comes first (0a9d5a0 or later)")
    parser.add_argument("--device", default="cpu", help="cpu, cuda or cuda:N (cpu)")
    parser.add_argument("--turns", type=int, default=9, help="of each way (9)")
    parser.add_argument("--seconds", type=float, default=1.0, help="of a turn, at least (1)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.quick:
        options.case, options.way, options.turns, options.seconds = ["demo"], ["peer"], 1, 0.0
    with common.workspace() as folder:
        older = {options.against: ("peer", unpacked(options.against, folder))} if options.against else {}
        rows = []
        for name in options.case:
            case = CASES[name]
            has_plain = case.run().train.optimizer == "adamw" and not (case.lora or case.stage or case.sparing)
            ways = older | {way: (way, ROOT) for way in options.way if has_plain or "peer" in way}
            rows += _rows(name, ways, options)
    return {"device": options.device, "rows": rows}


def _rows(case: str, ways: Mapping[str, tuple[str, Path]], options: argparse.Namespace) -> list[dict[str, Any]]:
    """`ways`: name -> (way, folder with the package)."""
    with contextlib.ExitStack() as stack:
        workers = {
            name: stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-m", step_worker.__name__, case, way, options.device],
                    cwd=root,
                    text=True,
                    env=os.environ | {"PYTHONPATH": str(ROOT / "scripts")},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
            )
            for name, (way, root) in ways.items()
        }
        _warm_up, *turns = (
            [_ask(worker, options.seconds) for worker in workers.values()] for _ in range(1 + options.turns)
        )
        return [
            {
                "case": case,
                "way": name,
                "tokens_per_s": tables.spread([turn[number] for turn in turns]),
                "ratio": tables.spread([turn[number] / turn[0] for turn in turns]),
                **({} if "compiled" in name else _ask(worker, "count")),
            }
            for number, (name, worker) in enumerate(workers.items())
        ]


def _ask(worker: subprocess.Popen[str], question: object) -> Any:
    assert worker.stdout is not None
    print(question, file=worker.stdin, flush=True)
    if not (line := worker.stdout.readline()):
        raise SwarmError("a step has failed", why="its error is above")
    return json.loads(line)


def table(result: Mapping[str, Any]) -> str:
    rows = [
        [
            row["case"],
            row["way"],
            tables.shown(row["tokens_per_s"], digits=0),
            tables.shown(row["ratio"]),
            row.get("operations", ""),
            *(f"{row[key] / 1e9:.2f}" if key in row else "" for key in ("bytes", "flop")),
        ]
        for row in result["rows"]
    ]
    return tables.markdown(["case", "way", "tokens/s", "times the first", "operations", "GB", "GFLOP"], rows)
