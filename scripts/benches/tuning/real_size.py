"""README's commands with a model that is too large for each peer, beside one peer that holds all of it.

Real processes with one thread each run in the lab at their true speed. The stages get no option but `--max-memory`,
and the whole peer gets the same frozen base. Each run is compared with its `--check`, and its export is scored on rows
that no peer has seen. Home folders, logs and exports stay in a folder beside the JSON file.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import re
import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from transformers import AutoModelForCausalLM, AutoTokenizer
from wanlab.lab import Lab
from wanlab.topology import load

from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.labpeer import Peer
from benches.public_tasks import Task, banking77, task_folder
from benches.tuning.real_swarm import TOPOLOGY, Trial

NAME = "real-size"
HELP = "README's commands with a model that is too large for each peer, beside one whole peer"
MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
SWARMS = ("stages", "whole")
UNIT_SECONDS = {"s": 1, "min": 60, "h": 3600, "days": 86400}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--model", default=MODEL, help=f"hub id ({MODEL})")
    parser.add_argument("--max-memory", default="2.2GB", metavar="SIZE", help="of each of the two stages (2.2GB)")
    parser.add_argument("--base", default="nf4", help="of the whole peer: the one that the stages choose (nf4)")
    parser.add_argument("--rows", type=int, default=120, help="of banking77 to train on (120)")
    parser.add_argument("--test-rows", type=int, default=150, help="to score the export on (150)")
    parser.add_argument("--swarms", nargs="+", choices=SWARMS, default=SWARMS)


class WatchedTrial(Trial):
    """Unpaced peers, whose peak resident memory is recorded."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        super().__init__(lab, folder, tokens_per_s=None, stall_s=1200.0)
        self.peak_bytes: dict[int, int] = {}

    def forecast_s(self, model: str, rows: Path, options: list[str]) -> float:
        preview = self._type("start", model, str(rows), "--share-text", "--threads", "1", "--check", *options)
        [(count, unit)] = re.findall(r"^time +about ([\d.]+) (\w+)", preview, re.MULTILINE)
        return float(count) * UNIT_SECONDS[unit]

    def _wait(self, condition: Callable[[], bool]) -> None:
        def watched() -> bool:
            for peer in self.peers:
                with contextlib.suppress(OSError, IndexError):  # it has ended
                    status = Path(f"/proc/{peer.process.pid}/status").read_text()
                    self.peak_bytes[peer.number] = 1024 * int(re.findall(r"VmHWM:\s+(\d+)", status)[0])
            return condition()

        super()._wait(watched)


def _figures_of(peer: Peer) -> dict[str, Any]:
    checks = [event for _, event in peer.of("check")]
    moments = [peer.began, *(at for at, _ in peer.lines)]
    return {
        "moves": sum(check["name"] == "moving" for check in checks),
        "scoring_s": sum(check["seconds"] for check in checks if check["name"] == "scoring"),
        "longest_silence_s": round(max(later - earlier for earlier, later in itertools.pairwise(moments)), 1),
    }


def _measure_swarm(options: argparse.Namespace, task: Task, people: list[list[str]], folder: Path) -> dict[str, Any]:
    shutil.rmtree(folder, ignore_errors=True)  # of an interrupted attempt
    folder.mkdir(parents=True)
    task.write(rows := folder / "rows.jsonl")
    with common.lab(load(TOPOLOGY), name=f"size{os.getpid()}") as lab:
        with contextlib.closing(WatchedTrial(lab, folder)) as trial:
            forecast_s = trial.forecast_s(options.model, rows, people[0])
            seconds = trial.run(options.model, rows, people)
        peers = [{**_figures_of(peer), "peak_bytes": trial.peak_bytes[peer.number]} for peer in trial.peers]
    figures = {"forecast_s": forecast_s, "seconds": seconds, "peers": peers}
    print(f"  {folder.name}: {figures}", flush=True)
    model = AutoModelForCausalLM.from_pretrained(folder / "export", dtype=torch.float32)
    return figures | task.score(model, AutoTokenizer.from_pretrained(folder / "export"))._asdict()


def measure(options: argparse.Namespace) -> dict[str, Any]:
    task = banking77(task_folder(options.data, "banking77"))
    rows, test_rows = (30, 10) if options.quick else (options.rows, options.test_rows)
    task = replace(task, train=task.train[:rows], test=task.test[:test_rows])
    snapshot_download(options.model, allow_patterns=["*.json", "*.safetensors", "*.txt"])
    people = {
        "stages": [["--max-memory", options.max_memory]] * 2,
        "whole": [["--set", f"model.lora.base={options.base}"]],
    }
    folder, found = options.out.absolute().with_suffix(""), {}
    for swarm in options.swarms:
        key = f"{options.model} {rows} {test_rows} {people[swarm]}"
        found[swarm] = Kept(folder).figures(key) or _measure_swarm(options, task, people[swarm], folder / swarm)
        Kept(folder).keep(key, found[swarm])
    return found


def table(result: Mapping[str, Any]) -> str:
    def row(swarm: str, figures: Mapping[str, Any]) -> list[str]:
        peers, total_s = figures["peers"], figures["seconds"]["owner_ended"]
        return [
            swarm,
            f"{figures['right']:.1f}",
            f"{figures['loss']:.3f}",
            f"{total_s / 60:.1f}",
            f"{figures['forecast_s'] / 60:.1f}",
            f"{max(peer['scoring_s'] for peer in peers) / total_s:.0%}",
            ", ".join(f"{peer['peak_bytes'] / 1e9:.2f}" for peer in peers),
            str(sum(peer["moves"] for peer in peers)),
            f"{max(peer['longest_silence_s'] for peer in peers):.0f}",
        ]

    header = ["peers", "% right", "loss", "minutes", "--check", "scoring", "peak GB", "moves", "s without an event"]
    return tables.markdown(header, [row(*item) for item in result.items()])
