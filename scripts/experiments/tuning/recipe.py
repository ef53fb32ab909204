"""A small version of GPT-JT's recipe, trained by four peers, of which two hold half of the model each.

gpt-jt-small trains from random weights on the data of scripts/make_small_data.py: UL2, then prefix-LM on tasks. The
second run has only causal phases, or with `--against alone` the same recipe in one process. Both runs and the initial
model are evaluated on held-out tasks. The loss under an objective favours the model that was trained with it. The bytes
that peers report are compared with data parallelism in bf16, as in experiments/links/traffic.py.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from benches import table as tables
from benches.commands import outcome, output_of, say
from make_small_data import FOLDER, TEXT_BYTES, write

from experiments.links.traffic import ddp_bytes_per_token, parameters_of
from swarm.config import RunConfig, canonical_json, load_run
from swarm.errors import SwarmError
from swarm.host.presets import preset_path
from swarm.peer.local_swarm import ALL_FILES, LocalPeer, LocalSwarm
from swarm.train.holding import held_model
from swarm.train.storage import checkpoint
from swarm.units import format_bytes

PARTS = ("0:4", "0:4", "0:2", "2:4")
"""fragments of each peer"""
START, RECIPE, CAUSAL = "start", "recipe", "causal only"
ALONE = "one process"
RUN_FILE = "gpt-jt-small.yaml"
QUICK_TOKENS, QUICK_TEXT_BYTES = 40_000, 400_000
READY_S, ASK_S = 600.0, 1800.0
SAID_S = 30.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tokens", type=int, metavar="N", help="swarm tokens of each run (the run config's)")
    parser.add_argument("--against", choices=("causal", "alone"), default="causal", help="the second run (causal)")
    parser.add_argument("--seed", type=int, help="of the weights and the order of the text (the run config's)")
    parser.add_argument("--examples", type=int, default=200, help="questions of each source of tasks (200)")
    parser.add_argument("--sequences", type=int, default=64, help="held-out rows of each source (64)")
    parser.add_argument("--limit", type=float, default=2400.0, metavar="S", help="of one run, seconds (2400)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.quick:
        options.tokens = options.tokens or QUICK_TOKENS
        options.examples, options.sequences = min(options.examples, 6), min(options.sequences, 8)
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="swarm-recipe-") as name:
        folder = Path(name)
        write(folder / FOLDER, text_bytes=QUICK_TEXT_BYTES if options.quick else TEXT_BYTES)
        document = yaml.safe_load(preset_path(f"runs/{RUN_FILE}").read_text(encoding="utf-8"))
        document = with_tokens(document, options.tokens or document["train"]["total_tokens"])
        document |= {} if options.seed is None else {"seed": options.seed}
        other = {ALONE: alone(document)} if options.against == "alone" else {CAUSAL: causal_only(document)}
        documents = {RECIPE: document, **other}
        for number, (label, made) in enumerate(documents.items()):
            home = folder / f"run-{number}"
            found[label] = _train(home, folder, made, label, options)
            found[label]["evaluation"] = _ask(home / "peer-0", folder, options, objectives(documents.values()))
            say(f"{label}: {accuracies(found[label]['evaluation'])}")
        run = load_run(folder / "run-0" / RUN_FILE)
        write_start(run, folder / START)
        starts = _ask(folder / START, folder, options, objectives(documents.values()))
        parameters = parameters_of(run)
    return {
        "tokens": run.train.total_tokens,
        "parameters": parameters,
        "parts": list(PARTS),
        "start": starts,
        "ddp_bytes_per_token": ddp_bytes_per_token(run, parameters, len(PARTS)),
        "runs": found,
    }


def with_tokens(document: Mapping[str, Any], tokens: int) -> dict[str, Any]:
    """The run made shorter or longer: phases and warm-up keep their shares of it."""
    scale = tokens / document["train"]["total_tokens"]
    train = document["train"] | {
        "total_tokens": tokens,
        "warmup_tokens": round(document["train"]["warmup_tokens"] * scale),
    }
    phases = [
        phase | ({"tokens": round(phase["tokens"] * scale)} if "tokens" in phase else {})
        for phase in document["phases"]
    ]
    return {**document, "train": train, "phases": phases}


def causal_only(document: Mapping[str, Any]) -> dict[str, Any]:
    """The ablation: every phase causal, everything else as it was."""
    return {**document, "phases": [phase | {"objective": "causal"} for phase in document["phases"]]}


def alone(document: Mapping[str, Any]) -> dict[str, Any]:
    """For one peer, whose rounds leave its weights as they are: plain training with the same steps and tokens."""
    plain = {"bits": 32, "outer_learning_rate": 1.0, "outer_momentum": 0.0, "robust": False}
    return {**document, "averaging": document["averaging"] | plain}


def objectives(documents: Iterable[Mapping[str, Any]]) -> list[str]:
    """The distinct objectives of the runs' last phases, in which the tasks are learnt."""
    return list(dict.fromkeys(document["phases"][-1]["objective"] for document in documents))


def write_start(run: RunConfig, folder: Path) -> None:
    """The run at version 0 as a folder with a checkpoint, which `swarm.evaluate` reads."""
    states = list(held_model.build_held_model(run).states.values())
    checkpoint.write_checkpoint(folder / "checkpoints", checkpoint.Checkpoint(states), num_fragments=run.fragments)
    digests = [state.digest for state in states]
    (folder / "run.json").write_bytes(canonical_json(dataclasses.replace(run, initial_digests=digests)))


def _train(
    home: Path, folder: Path, document: Mapping[str, Any], label: str, options: argparse.Namespace
) -> dict[str, Any]:
    """One run by a swarm of its own, whose peers are started in `folder`, until all of them have left."""
    home.mkdir()
    file = home / RUN_FILE
    file.write_text(yaml.safe_dump(document, sort_keys=False), encoding="utf-8")
    until = document["train"]["total_tokens"]
    with LocalSwarm(home, folder=folder) as swarm:
        began = shown = time.monotonic()
        ways = ["--new-swarm", "--run", str(file)]
        for number, part in enumerate(PARTS[:1] if label == ALONE else PARTS):
            peer = swarm.start_peer(*ways, "--fragments", part, "--device", "cpu", "--until-tokens", str(until))
            if number == 0:
                swarm.wait_for(lambda: "ready" in swarm.peers[0].newest, timeout_s=READY_S, what="the first peer")
                ways = ["--initial-peers", *peer.last("ready", "maddrs"), *ALL_FILES]
        while swarm.running():
            swarm.wait_for(lambda: swarm.pump() or not swarm.running(), timeout_s=60.0, what="a word from the peers")
            now = time.monotonic()
            if now - shown > SAID_S:
                shown = now
                say(f"{label}: {now - began:.0f} s, {said(swarm.peers)}")
            if now - began > options.limit:
                raise SwarmError(
                    f"{label}: the swarm did not train {until:,} tokens in {options.limit:.0f} s",
                    why=said(swarm.peers),
                    do="give a longer --limit, or less --tokens",
                )
        while swarm.pump():
            pass
        return outcome(swarm.peers, seconds=time.monotonic() - began)


def said(peers: Sequence[LocalPeer]) -> str:
    """The peers' progress in one line."""
    losses = ", ".join(f"{peer.last('progress', 'loss', None) or float('nan'):.2f}" for peer in peers)
    tokens = max(peer.last("progress", "swarm_tokens") for peer in peers)
    return f"{tokens:,} tokens, losses {losses}"


def _ask(target: Path, folder: Path, options: argparse.Namespace, names: Sequence[str]) -> dict[str, Any]:
    """The output of `swarm.evaluate --json` for a home or a checkpoint."""
    text = output_of(
        [
            sys.executable,
            "-m",
            "swarm.evaluate",
            str(target),
            "--tasks",
            "--json",
            "--device",
            "cpu",
            "--objectives",
            *names,
            "--examples",
            str(options.examples),
            "--sequences",
            str(options.sequences),
        ],
        folder,
        timeout_s=ASK_S,
    )
    answers: dict[str, Any] = json.loads(text)
    return answers


def accuracies(evaluation: Mapping[str, Any]) -> dict[str, float]:
    """Source of tasks -> percent of the answers that are right; "all": each question counting the same."""
    scores = evaluation["tasks"]
    found = {score["name"]: 100 * score["quasi_exact_match"] for score in scores}
    right = sum(score["quasi_exact_match"] * score["questions"] for score in scores)
    found["all"] = 100 * right / sum(score["questions"] for score in scores)
    return {name: round(percent, 1) for name, percent in found.items()}


def table(result: Mapping[str, Any]) -> str:
    runs = result["runs"]
    evaluations = {START: result["start"]} | {label: run["evaluation"] for label, run in runs.items()}
    rows = [
        [f"{name}: right answers, %", *(f"{accuracies(found)[name]:.1f}" for found in evaluations.values())]
        for name in accuracies(result["start"])
    ]
    for loss in result["start"]["held_out"]:
        which = (loss["source"], loss["objective"])
        rows.append(
            [
                f"{which[0]}: loss under {which[1]}, nats a token",
                *(f"{nats_per_token(found, which):.3f}" for found in evaluations.values()),
            ]
        )
    questions = ", ".join(f"{score['name']} {score['questions']}" for score in result["start"]["tasks"])
    runs = {label: run for label, run in runs.items() if label != ALONE}  # which sends nothing
    ddp = result["ddp_bytes_per_token"]
    sent = [
        [part, *(f"{format_bytes(run['bytes_sent'][number])}, {run['trained'][number]:,}" for run in runs.values())]
        for number, part in enumerate(result["parts"])
    ]
    lines = [tables.markdown(["held out", *evaluations], rows), "", f"questions: {questions}", ""]
    lines += [tables.markdown(["fragments of the peer", *(f"{label}: sent, tokens trained" for label in runs)], sent)]
    for label, run in runs.items():
        per_token = sum(run["bytes_sent"]) / len(run["bytes_sent"]) / max(1, run["tokens"])
        times = f"{ddp / per_token:.1f} times less than" if per_token else "nothing against"
        agreed = "all digests agree" if run["digests_agree"] else "digests DISAGREE"
        lines += [
            "",
            f"{label}: {run['tokens']:,} tokens in {run['seconds']:.0f} s ({run['tokens_per_s']:,} a second),"
            f" {run['rounds']} rounds, {agreed}; a peer sent {per_token:.1f} bytes a token, {times} the"
            f" {ddp:,.0f} of bf16 DDP",
        ]
        lines += [f"  warning: {text}" for text in run["warnings"]]
    return "\n".join(lines)


def nats_per_token(evaluation: Mapping[str, Any], which: tuple[str, str]) -> float:
    """The loss of a source under an objective; nan if it was not measured."""
    return next(
        (
            float(loss["nats_per_token"])
            for loss in evaluation["held_out"]
            if (loss["source"], loss["objective"]) == which
        ),
        float("nan"),
    )
