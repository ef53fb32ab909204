"""A node of two ranks under torchrun, with DDP and FSDP2 on gloo. All peers listen on loopback.

lone     An example with and without its lines for swarm: the largest difference between their losses.
friend   The example beside a friend with one process. A rank is killed, and the node is started again.
steps    The time of a step between two rounds, beside the same model without swarm. It needs idle cores.
memory   What the first rank needs in main memory beyond the second, for each further trained value.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benches.labpeer import PYTHONPATH, ROOT, DidNotFinish
from benches.systems.own_loop import write_rows
from benches.table import markdown
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
lazy from swarm.peer.invitations.invitation import invite_line

NAME, HELP = "node", "two ranks with DDP and FSDP2 as one peer: the examples, the time of a step, and memory"
KINDS = ("ddp", "fsdp")
EXAMPLE_STEPS = {"plain": 1500, "trl": 300}
TURN_STEPS = {"digits": 200, "adapters": 20}
MEMORY_LAYERS = (16, 48)
TORCHRUN = "-m torch.distributed.run --nproc-per-node=2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0".split()
TIMEOUT_S = 900.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--part", choices=PARTS, required=True)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--example", choices=EXAMPLE_STEPS, default="plain", help="plain needs mlxtend")
    parser.add_argument("--steps", type=int, help="in place of the example's")
    parser.add_argument("--data", type=Path, metavar="DATA", help="for trl: the folder of public data, with nl2bash")
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="for trl")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the logs and home folders here")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.example == "trl" and options.data is None:
        raise ConfigError("the trl example needs --data")
    options.steps = options.steps or EXAMPLE_STEPS[options.example] // (10 if options.quick else 1)
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        for kind in options.kinds:
            with contextlib.closing(Jobs((options.keep or Path(temporary)).absolute() / kind)) as jobs:
                rows += [{"kind": kind} | row for row in PARTS[options.part](jobs, kind, options)]
    return {"part": options.part, "rows": rows}


class Jobs:
    """The processes of one trial, by their names."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        folder.mkdir(parents=True)

    def start(self, name: str, module: str, words: Sequence[object], *, home: str = "", join: str = "") -> None:
        """Start a process for the name `friend`, and two ranks for any other."""
        launcher = [] if name.startswith("friend") else [*TORCHRUN, "--local-addr=127.0.0.1", "--"]
        variables = {
            "PYTHONPATH": os.pathsep.join(filter(None, [PYTHONPATH, os.environ.get("PYTHONPATH")])),
            "SWARM_HOME": str(self.folder / (home or name)),
            "SWARM_JOIN": join,
            "SWARM_LISTEN": "/ip4/127.0.0.1/tcp/0",
            "SWARM_MDNS": "off",
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
        }
        if launcher:
            variables["ACCELERATE_USE_CPU"] = "0" if "--trainer-fsdp" in words else "1"
        script = [Path(__file__).with_name(f"{module}.py"), "--folder", self.folder, "--name", name, *words]
        with (self.folder / f"{name}.log").open("w") as log:
            command = [sys.executable, *launcher, *map(str, script)]
            self._processes[name] = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)

    def wait_until_ready(self, name: str) -> None:
        while not (self.folder / f"ready-{name}").exists():
            if self._processes[name].poll() is not None:
                raise self._failure(name)
            time.sleep(0.1)

    def let_train(self, *names: str) -> None:
        for name in names:
            (self.folder / f"go-{name}").touch()

    def wait(self, name: str) -> int:
        return self._processes[name].wait(TIMEOUT_S)

    def results(self, name: str) -> list[dict[str, Any]]:
        """Return what each rank has written."""
        if self.wait(name):
            raise self._failure(name)
        return [json.loads(file.read_text()) for file in sorted(self.folder.glob(f"{name}-?.json"))]

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def _failure(self, name: str) -> DidNotFinish:
        return DidNotFinish(f"the job {name} has failed", why=self.log(name)[-4000:])

    def close(self) -> None:
        for process in self._processes.values():
            process.terminate()
            process.wait()


def example_words(jobs: Jobs, kind: str | None, options: argparse.Namespace) -> list[object]:
    """The arguments of node_example.py, for a node of this kind or for a friend."""
    words: list[object] = ["--steps", options.steps]
    if options.example == "plain":
        return words + ([ROOT / "examples/node_loop.py", kind] if kind else [ROOT / "examples/plain_loop.py"])
    words += ["--trainer-fsdp"] if kind == "fsdp" else []
    rows = jobs.folder / "first-rows.jsonl"
    if not rows.exists():  # about one epoch of the node
        lines = write_rows(options.data, jobs.folder).read_bytes().splitlines(keepends=True)
        rows.write_bytes(b"".join(lines[: 8 * options.steps]))
    return [*words, ROOT / "examples/trl_sft.py", options.model, rows]


def lone(jobs: Jobs, kind: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    words = example_words(jobs, kind, options)
    results = {}
    for name, flags in (("plain", ["--plain"]), ("node", [])):
        jobs.let_train(name)
        jobs.start(name, "node_example", [*flags, *words])
        results[name] = jobs.results(name)
    plain, node = ([loss for rank in ranks for loss in rank["losses"]] for ranks in results.values())
    row = {
        "sharded": results["node"][0]["is_sharded"],
        "steps": len(node) // 2,
        "largest difference": max(abs(one - other) for one, other in zip(plain, node, strict=True)),
        "score without swarm": round(results["plain"][0]["score"], 4),
        "score": round(results["node"][0]["score"], 4),
    }
    return [row]


def friend(jobs: Jobs, kind: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    """The node starts the run. The friend trains on, but rests halfway until the node is back."""
    words = example_words(jobs, kind, options)
    jobs.start("killed", "node_example", ["--kill-at", options.steps // 5, *words], home="node")
    jobs.wait_until_ready("killed")
    home = Home.open(jobs.folder / "node", exclusive=False)
    invitation = invite_line(home, saved_run(home), until=time.time() + TIMEOUT_S).command
    jobs.start(
        "friend",
        "node_example",
        ["--rest-at", options.steps // 2, *example_words(jobs, None, options)],
        join=invitation,
    )
    jobs.wait_until_ready("friend")
    jobs.let_train("killed", "friend")
    was_killed = jobs.wait("killed") != 0
    jobs.start("node", "node_example", words)
    jobs.wait_until_ready("node")
    jobs.let_train("node", "friend-again")
    results = jobs.results("node") + jobs.results("friend")
    row = {
        "sharded": results[0]["is_sharded"],
        "killed": was_killed,
        "resumed": "resuming the run" in jobs.log("node"),
        "steps after the kill": len(results[0]["losses"]),
        "steps of the friend": len(results[-1]["losses"]),
        "equal weights": len(results) == 3 and len({result["weights"] for result in results}) == 1,
        "score": round(results[0]["score"], 4),
    }
    return [row]


def steps(jobs: Jobs, kind: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    rows = []
    for model, turn_steps in TURN_STEPS.items():
        turns = 2 if options.quick else 8
        jobs.start(model, "node_costs", ["--kind", kind, "--model", model, "--steps", turn_steps, "--turns", turns])
        times = jobs.results(model)[0]
        ratios = [ours / plain for ours, plain in zip(times["swarm"], times["plain"], strict=True)]
        row = {
            "model": model,
            "ms without swarm": round(1000 * statistics.fmean(times["plain"]), 2),
            "ms with swarm": round(1000 * statistics.fmean(times["swarm"]), 2),
            "ratio": round(sum(times["swarm"]) / sum(times["plain"]), 3),
            "standard error": round(statistics.stdev(ratios) / turns**0.5, 3),
        }
        rows.append(row)
    return rows


def memory(jobs: Jobs, kind: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Two sizes of a model in float32 separate the bytes of a value from those of the program."""
    sizes = []
    for layers in (2, 4) if options.quick else MEMORY_LAYERS:
        jobs.start(f"node{layers}", "node_costs", ["--kind", kind, "--layers", layers])
        jobs.start(f"friend{layers}", "node_costs", ["--kind", "whole", "--layers", layers])
        first, second = jobs.results(f"node{layers}")
        jobs.results(f"friend{layers}")
        sizes.append((first["values"], first["peak_bytes"] - second["peak_bytes"]))
        for name in ("invitation", "go"):
            (jobs.folder / name).unlink()
    (few, less), (many, more) = sizes
    row = {
        "values": many,
        "further MB": round(more / 1e6),
        "bytes for each value": round((more - less) / (many - few), 1),
    }
    return [row]


PARTS = {"lone": lone, "friend": friend, "steps": steps, "memory": memory}


def table(result: dict[str, Any]) -> str:
    return markdown(list(result["rows"][0]), (list(row.values()) for row in result["rows"]))
