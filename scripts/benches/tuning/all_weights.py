"""Real peers that each train all weights of a large model, from their start to their export.

    friends   An owner and a friend tune a model of the hub. The friend is killed and returns.
    gpt-j     One peer with GPT-J-6B's shape and random weights commits each fragment, stops and resumes.

The peers run on loopback with limited uploads. Their homes, logs and exports stay in a folder beside the JSON file.
"""

import argparse
import contextlib
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import torch
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import table as tables
from benches.commands import peak_bytes, say
from benches.labpeer import DidNotFinish
from benches.public_tasks import Task, banking77, task_folder
from swarm.checkpoint.tensor_file import sha256
from swarm.cli.plan import KNOWN_SHAPES
from swarm.cli.support.local_swarm import LocalPeer, LocalSwarm
from swarm.home.saved_run import saved_runs
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.own_process import environment
from swarm.peer.supervision.peer_signals import finish_with_parent

NAME = "all-weights"
HELP = "real peers that each train all weights of a large model: memory, disk and times"
MODEL = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
STEP_TOKENS = 64
ROUND_STEPS = 7


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("job", choices=("friends", "gpt-j"))
    add("data", type=Path, nargs="?", help="for friends: folder with the public data sets (docs/benchmarks.md)")
    add("--model", default=MODEL, help=f"for friends ({MODEL})")
    add("--steps", type=int, default=20, help="for friends: of each peer, at least (20)")
    add("--rounds", type=int, default=3, help="for friends: of each fragment, at least (3)")
    add("--layers", type=int, default=28, help="for gpt-j (28)")
    add("--max-memory", metavar="SIZE", help="of each peer (10GB for friends, and what is free for gpt-j)")
    add("--max-upload", default="20mbit", metavar="RATE", help="of each peer (20mbit)")
    add("--option", action="append", default=[], help="for the owner, as in --option=--no-validation; can be repeated")
    add("--timeout-s", type=float, default=3 * 3600, help="for each phase (3 hours)")


class WatchedSwarm(LocalSwarm):
    """Records the memory, disk use and times of each process."""

    def __init__(self, folder: Path, *, threads: int, timeout_s: float) -> None:
        super().__init__(folder, threads=threads, on_event=self._log)
        self.processes: dict[int, dict[str, Any]] = {}
        self.phases: dict[str, float] = {}
        self.peak_disk_bytes = 0
        """Of the whole disk, so that temporary and deleted files count too"""
        self._timeout_s = timeout_s
        self._free_bytes = shutil.disk_usage(folder).free
        self._began = self._sampled_at = time.monotonic()
        self._command: list[str] = []

    def start(self, name: str, number: int, command: list[str]) -> LocalPeer:
        """Start `python -m COMMAND`, and wait until the peer is ready."""
        self._command = command
        peer = self.start_peer("--mdns", "off", number=number)
        self._watch(name, peer.process)
        self.until(f"{name} is ready", lambda: "ready" in peer.newest, peer)
        return peer

    def until(self, what: str, condition: Callable[[], bool], *needed: LocalPeer) -> None:
        def watched() -> bool:
            self._sample()
            if any(peer.process.poll() == 0 or peer.process.returncode == -9 for peer in needed):
                raise DidNotFinish(f"a peer ended before {what}", why=f"see the logs in {self.home}")
            return condition()

        self.wait_for(watched, timeout_s=self._timeout_s, what=what)
        self.phases[what] = round(time.monotonic() - self._began, 1)
        say(f"{self.phases[what]:.0f} s: {what}")

    def run(self, name: str, number: int, command: list[str]) -> str:
        """Run another command on a peer's home folder, and return its output."""
        output = self.home / f"{name.replace(' ', '-')}.txt"
        with output.open("w") as file:
            process = _popen([*command, "--home", str(self.home / f"peer-{number}")], stdout=file)
        self._watch(name, process)
        self.until(f"{name} has ended", lambda: process.poll() is not None)
        if process.returncode:
            raise DidNotFinish(f"{name} failed", why=f"its exit code is {process.returncode}")
        return output.read_text()

    def export(self, number: int, *options: str) -> dict[str, Any]:
        folder = self.home / f"export-{number}"
        result = json.loads(self.run(f"export {number}", number, ["swarm", "export", str(folder), "--json", *options]))
        result["sha256"] = [sha256(file) for file in sorted(folder.glob("*.safetensors"))]
        result["home_bytes"] = folder_bytes([self.home / f"peer-{number}"])
        return result

    def versions(self, peer: LocalPeer) -> list[int]:
        """The version of each fragment after the last round that this process has applied."""
        (run,) = saved_runs(peer.home)
        return [peer.tips.get(index, (0, ""))[0] for index in range(run.fragments)]

    def _launch(self, arguments: list[str]) -> subprocess.Popen[str]:
        return _popen([*self._command, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def _watch(self, name: str, process: subprocess.Popen[str]) -> None:
        self.processes[process.pid] = {"name": name, "peak_bytes": 0, "written_bytes": 0, "seconds": 0.0}

    def _sample(self) -> None:
        elapsed_s = time.monotonic() - self._sampled_at
        self._sampled_at += elapsed_s
        self.peak_disk_bytes = max(self.peak_disk_bytes, self._free_bytes - shutil.disk_usage(self.home).free)
        for pid, figures in self.processes.items():
            with contextlib.suppress(psutil.Error):
                if peak := peak_bytes(pid):
                    figures["peak_bytes"] = max(figures["peak_bytes"], peak)
                    figures["seconds"] += elapsed_s
                    figures["written_bytes"] = psutil.Process(pid).io_counters().write_bytes

    def _log(self, peer: LocalPeer, event: dict[str, Any]) -> None:
        with (self.home / f"peer-{peer.number}.log").open("a") as log:
            log.write(f"{time.monotonic() - self._began:.1f} {json.dumps(event)}\n")
        if event["event"] == "check" and event["name"] == "memory":
            self.processes[peer.process.pid]["plan"] = event["text"]
        elif event["event"] == "progress":
            self.processes[peer.process.pid]["steps"] = _steps(peer)


def _popen(command: list[str], **streams: Any) -> subprocess.Popen[str]:
    argv = [sys.executable, "-m", *command]
    return subprocess.Popen(argv, text=True, preexec_fn=finish_with_parent, env=environment(), **streams)


def _steps(peer: LocalPeer) -> int:
    return peer.last("progress", "tokens") // STEP_TOKENS


def _loss(task: Task, model: str) -> float:
    loaded = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    return task.score(loaded, AutoTokenizer.from_pretrained(model)).loss


def _friends(swarm: WatchedSwarm, options: argparse.Namespace) -> dict[str, Any]:
    if options.data is None:
        raise DidNotFinish("the job friends needs the folder with the public data sets")
    task = banking77(task_folder(options.data, "banking77"))
    task = replace(task, test=task.test[: 10 if options.quick else 60])
    task.write(rows := swarm.home / "rows.jsonl")
    limits = ["--max-memory", options.max_memory or "10GB", "--max-upload", options.max_upload]
    settings = {
        "train.sequence_length": STEP_TOKENS,
        "train.batch_sequences": 1,
        "train.total_tokens": 2_000 * STEP_TOKENS,
        "train.warmup_tokens": 4 * STEP_TOKENS,
        "averaging.tokens_per_round": ROUND_STEPS * STEP_TOKENS,
    }
    start = ["swarm", "start", options.model, str(rows), "--full", "--share-text", "--open", *limits]
    start += [*(f"--set={key}={value}" for key, value in settings.items()), *options.option]
    preview = swarm.run("check", 0, [*start, "--check", "--threads", str(swarm.threads)])
    owner = swarm.start("the owner", 0, start)
    join = ["swarm.peer", "--initial-peers", owner.last("ready", "maddrs")[0], *limits]
    first = swarm.start("the friend", 1, join)

    def is_halfway() -> bool:
        return min(swarm.versions(first)) > 0 and 2 * _steps(first) >= options.steps

    swarm.until("the friend has a round of each fragment", is_halfway, owner, first)
    first.process.kill()
    first.process.wait()
    friend = swarm.start("the returning friend", 1, join)

    def is_done() -> bool:
        has_steps = min(_steps(owner), 2 * _steps(friend)) >= options.steps
        return has_steps and min(swarm.versions(friend)) >= options.rounds

    swarm.until("both have trained", is_done, owner, friend)
    swarm.run("stop", 0, ["swarm", "run", "stop", "--no-decay"])
    swarm.until("both have left", lambda: not swarm.running())
    exports = [swarm.export(number) for number in (0, 1)]
    outcome = {
        "equal exports": exports[0]["sha256"] == exports[1]["sha256"],
        "rounds": min(exports[0]["versions"]),
        "loss before": round(_loss(task, options.model), 4),
        "loss after": round(_loss(task, exports[0]["folder"]), 4),
    }
    return {"preview": preview, "exports": exports, "outcome": outcome}


def _gpt_j(swarm: WatchedSwarm, options: argparse.Namespace) -> dict[str, Any]:
    config = KNOWN_SHAPES["eleutherai/gpt-j-6b"] | {"n_layer": options.layers}
    if options.quick:
        config |= {"n_embd": 128, "n_head": 2}
    document = {
        "name": "gpt-j-shape",
        "model": {"config": config},
        "fragments": options.layers,
        "data": {"stdlib": True},
        "train": {"sequence_length": STEP_TOKENS, "batch_sequences": 1, "learning_rate": 1e-5, "warmup_tokens": 0},
        "averaging": {"tokens_per_round": 2 * STEP_TOKENS, "outer_learning_rate": 1.0, "outer_momentum": 0.0},
    }
    file = swarm.home / "run.yaml"
    file.write_text(yaml.safe_dump(document))
    limits = ["--max-upload", options.max_upload, *options.option]
    limits += ["--max-memory", options.max_memory] if options.max_memory else []
    start = ["swarm.peer", "--new-swarm", "--run", str(file), *limits]
    preview = swarm.run("check", 0, [*start, "--check", "--threads", str(swarm.threads)])
    first = swarm.start("the peer", 0, start)
    swarm.until("it has taken two steps", lambda: _steps(first) >= 2, first)
    first.process.terminate()
    swarm.until("it has committed each fragment", lambda: min(swarm.versions(first)) > 0 or not swarm.running())
    swarm.until("it has left", lambda: not swarm.running())
    again = swarm.start("the resumed peer", 0, ["swarm.peer", *limits])
    swarm.until("it has taken another step", lambda: _steps(again) >= 1, again)
    again.process.kill()  # another last round and checkpoint would show nothing new
    again.process.wait()
    export = swarm.export(0, "--dtype", "bf16")
    pairs = zip(again.last("progress", "versions"), swarm.versions(first), strict=True)
    outcome = {"resumed all versions": all(new >= old for new, old in pairs), "exported": export["versions"]}
    return {"preview": preview, "exports": [export], "outcome": outcome}


def measure(options: argparse.Namespace) -> dict[str, Any]:
    folder = options.out.absolute().with_suffix("")
    if folder.exists():
        raise DidNotFinish(f"{folder} exists", do="delete it, or choose another --out")
    folder.mkdir(parents=True)
    is_alone = options.job == "gpt-j"
    with WatchedSwarm(folder, threads=2 if is_alone else 1, timeout_s=options.timeout_s) as swarm:
        try:
            result = (_gpt_j if is_alone else _friends)(swarm, options)
        finally:  # a failed job has taken hours too
            figures = {
                "processes": list(swarm.processes.values()),
                "phases": swarm.phases,
                "peak_disk_bytes": swarm.peak_disk_bytes,
                "warnings": [f"peer {peer.number}: {text}" for peer in swarm.peers for text in peer.warnings],
            }
            (folder / "figures.json").write_text(json.dumps(figures, indent=1))
    return result | figures


def table(result: Mapping[str, Any]) -> str:
    def row(process: Mapping[str, Any]) -> list[str]:
        planned = re.search(r"(?s).*(?:\nmain memory +|up to )(\S+ \S+)", process.get("plan", ""))
        return [
            process["name"],
            f"{process['seconds']:.0f}",
            str(process.get("steps", "")),
            f"{process['peak_bytes'] / 1e9:.2f} GB",
            planned[1] if planned else "",
            f"{process['written_bytes'] / 1e9:.2f} GB",
        ]

    header = ["process", "seconds", "steps", "peak memory", "planned", "written"]
    [planned] = re.findall(r"^disk +(.*(?:\n +.*)*)", result["preview"], re.MULTILINE)
    lines = [
        tables.markdown(header, [*map(row, result["processes"])]),
        f"peak disk use of all processes: {result['peak_disk_bytes'] / 1e9:.2f} GB",
        f"by --check, a peer {' '.join(planned.split())}",
        *(f"{name}: {value}" for name, value in result["outcome"].items()),
        *result["warnings"],
    ]
    return "\n".join(lines)
