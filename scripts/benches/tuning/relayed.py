"""README's run between homes that only a relay connects, with real peers in the lab (real_swarm.py).

cost         CPU seconds per MB of a link through iroh
alone        the owner alone
interrupted  three peers, each with 5 Mbit/s to and from the relay. The relay restarts; the owner leaves halfway, and
             returns from another network
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer
from wanlab.lab import Lab
from wanlab.relay import running_relay

from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.labpeer import ROOT, Peer
from benches.public_tasks import score_tokens
from benches.systems.relay_cost import homes, measure_cost
from benches.tuning.real_swarm import Trial, first_layers

NAME = "relay"
HELP = "README's run through a relay, and the CPU time of a relayed link"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PARTS = ("cost", "alone", "interrupted")
RELAY_RESTARTS_AT, OWNER_LEAVES_AT, OWNER_RETURNS_AT = 0.3, 0.5, 0.6
"""shares of the run"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="what to measure (all)")
    parser.add_argument("--speed", type=float, default=60.0, metavar="TOKENS_PER_S", help="of each peer (60)")


class RelayedTrial(Trial):
    def __init__(self, lab: Lab, folder: Path, *, tokens_per_s: float, is_interrupted: bool) -> None:
        super().__init__(lab, folder, tokens_per_s=tokens_per_s)
        self._is_interrupted, self._relay = is_interrupted, contextlib.ExitStack()
        self.url = self._relay.enter_context(running_relay(lab, "relay"))

    def _while_training(self, owner: Peer) -> Peer:
        if not self._is_interrupted:
            return owner
        self._wait_for_share(RELAY_RESTARTS_AT)
        self._relay.close()
        self._relay.enter_context(running_relay(self._lab, "relay"))
        self._wait_for_share(OWNER_LEAVES_AT)
        owner.process.terminate()
        self._wait(lambda: not owner.is_running())
        self._wait_for_share(OWNER_RETURNS_AT)
        return self._start("start", number=0)

    def _wait_for_share(self, share: float) -> None:
        def has_reached(peer: Peer) -> bool:
            return peer.last("progress", "swarm_tokens") >= share * peer.last("progress", "total_tokens", 1)

        self._wait(lambda: all(map(has_reached, self.peers[1:])))

    def close(self) -> None:
        super().close()
        self._relay.close()


def score(export: Path, count: int | None) -> dict[str, float]:
    """On chats that no peer has seen."""
    tokenizer, examples = AutoTokenizer.from_pretrained(export), []
    rows = subprocess.check_output([sys.executable, ROOT / "examples" / "make_appointments.py", "--test"]).splitlines()
    for *asked, answer in (json.loads(row)["messages"] for row in rows[:count]):
        prompt = tokenizer.apply_chat_template(asked, add_generation_prompt=True, return_dict=False)
        examples.append((prompt, [*tokenizer(answer["content"]).input_ids, tokenizer.eos_token_id]))
    return score_tokens(AutoModelForCausalLM.from_pretrained(export).float(), examples)._asdict()


def measure_run(options: argparse.Namespace, part: str, logs: Path) -> dict[str, Any]:
    topology = homes("owner", "ada", "bob", "elsewhere", up="5mbit", down="5mbit")
    with common.workspace() as folder, common.lab(topology, name=f"relay{os.getpid()}") as lab:
        AutoTokenizer.from_pretrained(MODEL), AutoModelForCausalLM.from_pretrained(MODEL)  # fills the cache
        model = first_layers(MODEL, 1, folder / "model") if options.quick else MODEL
        trial = RelayedTrial(lab, folder, tokens_per_s=options.speed, is_interrupted=part == "interrupted")
        owner = ["--relay", trial.url, *(["--epochs", "0.3", "--no-validation"] if options.quick else [])]
        friend = ["--wait-for-owner", "yes", *(["--base", model, "--no-validation"] if options.quick else [])]
        try:
            people = [owner] if part == "alone" else [owner, friend, friend]
            seconds = trial.run(model, ROOT / "examples" / "appointments.jsonl", people)
        finally:
            trial.close()
            logs.mkdir(parents=True, exist_ok=True)
            for log in [*folder.glob("*.log"), *folder.glob("*.err")]:
                shutil.copy(log, logs)
        relayed_mb = lab.stats()["relay"]["up_bytes"] / 1e6
        return {"seconds": seconds, "relayed_mb": relayed_mb, **score(folder / "export", 20 if options.quick else None)}


def measure(options: argparse.Namespace) -> dict[str, Any]:
    folder, costs, runs = options.out.with_suffix(""), {}, {}
    for path, mbit in (("relay", 5), ("relay", 100), ("direct", 100)) if "cost" in options.parts else ():
        with common.workspace() as sockets:
            cost = measure_cost(sockets, mbit, is_direct=path == "direct", seconds=1 if options.quick else 5)
        costs[f"{path}, {mbit} Mbit/s"] = cost
        print(f"  {path}, {mbit} Mbit/s: {cost}", flush=True)
    for part in (part for part in options.parts if part != "cost"):
        if (figures := Kept(folder).figures(key := f"{part} {options.speed} {options.quick}")) is None:
            Kept(folder).keep(key, figures := measure_run(options, part, folder / f"logs-{part}"))
        print(f"  {part}: {figures}", flush=True)
        runs[part] = figures
    return {"costs": costs, "runs": runs}


def table(result: Mapping[str, Any]) -> str:
    costs = [[path, *(f"{value:.3f}" for value in cost.values())] for path, cost in result["costs"].items()]
    runs = [
        [part, f"{run['right']:.1f}", f"{run['seconds']['exported']:.0f}", f"{run['relayed_mb']:.0f}"]
        for part, run in result["runs"].items()
    ]
    parts = (
        (["path", "Mbit/s", "CPU s per MB sent", "per MB received"], costs),
        (["run", "% right", "s until the export", "MB relayed"], runs),
    )
    return "\n\n".join(tables.markdown(header, rows) for header, rows in parts if rows)
