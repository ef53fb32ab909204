"""The scripts of examples/ on three hosts of the lab: alone, in a swarm, and with hivemind and torchft. Needs root.

Time and bytes count from the moment at which all peers are ready for their first step. Time ends when the last peer has
its score.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from wanlab import topology
from wanlab.lab import Lab

from benches.labpeer import PYTHONPATH, ROOT, DidNotFinish, Peer
from benches.systems import process, torchft_diloco
from benches.table import markdown
from swarm.errors import ConfigError

NAME, HELP = "own-loop", "a plain loop and a TRL script with three peers, beside hivemind and torchft (root)"
SYSTEMS = ("alone", "swarm", "swarm-killed", "hivemind", "torchft")
EXAMPLES = {"plain": ("plain_loop.py", 0.08, 100), "trl": ("trl_sft.py", 0.6, 16)}
"""(file, seconds of sleep in a step, steps after which a peer is killed)"""
NUM_PEERS, TIMEOUT_S = 3, 420.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--example", choices=EXAMPLES, default="plain")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="default: all that can run the example")
    parser.add_argument("--data", type=Path, metavar="DATA", help="for trl: the folder of public data, with nl2bash")
    parser.add_argument("--model", default="EleutherAI/pythia-14m", help="for trl")
    parser.add_argument("--topology", default="home-asym")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the logs and home folders here")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    is_trl = options.example == "trl"
    systems = options.systems or (["swarm"] if options.quick else SYSTEMS[:3] if is_trl else SYSTEMS)
    if is_trl and (options.data is None or set(systems) - set(SYSTEMS[:3])):
        raise ConfigError("the trl example needs --data, and runs only alone and with swarm")
    if "torchft" in systems and not torchft_diloco.LIGHTHOUSE.exists():
        raise ConfigError("torchft is not installed", do='pip install -e ".[torchft]", or leave it out of --systems')
    with tempfile.TemporaryDirectory() as temporary:
        folder, rows = (options.keep or Path(temporary)).absolute(), {}
        folder.mkdir(parents=True, exist_ok=True)
        arguments = [options.model, str(write_rows(options.data, folder))] if is_trl else []
        for system in systems:
            with Lab(f"loop{os.getpid()}", topology.load(options.topology)) as lab:
                rows[system] = Trial(lab, system, options.example, arguments, folder / system).run()
            print(system, json.dumps(rows[system]), flush=True)
    return {"example": options.example, "topology": options.topology, "rows": rows}


def write_rows(data: Path, folder: Path) -> Path:
    from benches.public_tasks import bash_pairs, prompt_of, task_folder

    rows = [{"prompt": prompt_of(q), "completion": f" {a}"} for q, a in bash_pairs(task_folder(data, "nl2bash"))]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return folder / "rows.jsonl"


class Trial:
    def __init__(self, lab: Lab, system: str, example: str, arguments: list[str], folder: Path) -> None:
        file, self._step_s, self._kill_at = EXAMPLES[example]
        self._lab, self._system, self._folder = lab, system.removesuffix("-killed"), folder
        self._script, self._kills = [str(ROOT / "examples" / file), *arguments], system.endswith("-killed")
        self._hosts = lab.hosts[: 1 if system == "alone" else NUM_PEERS]
        self._peers: list[Peer] = []
        folder.mkdir()

    def run(self) -> dict[str, Any]:
        if self._system == "torchft":
            Peer.start(self._lab, 0, self._hosts[0], torchft_diloco.lighthouse_command(), errors=self._folder / "log")
        self._peers = [self._start(number) for number in range(len(self._hosts))]
        if self._system == "swarm":
            self._wait(lambda: bool(self._peers[0].of("joined")), "the owner's start")
            process.publish(self._folder / "invitation", self._invitation())
        self._wait(lambda: all(peer.of("joined") for peer in self._peers), "the start")
        began, bytes_before = time.monotonic(), self._sent_bytes()
        process.publish(self._folder / "go", "")
        if self._kills:
            self._wait(lambda: self._peers[-1].last("step", "steps") >= self._kill_at, "the steps before the kill")
            self._lab.crash(self._hosts[-1])
            self._peers[-1].wait()
            self._peers[-1] = self._start(NUM_PEERS - 1)
        self._wait(lambda: all(peer.of("left") for peer in self._peers), "the end")
        return {
            "scores": [peer.last("left", "score") for peer in self._peers],
            "weights": [peer.last("left", "weights") for peer in self._peers],
            "steps": [peer.last("step", "steps") for peer in self._peers],
            "seconds": round(time.monotonic() - began, 1),
            "bytes_per_peer": round((self._sent_bytes() - bytes_before) / len(self._hosts)),
        }

    def _start(self, number: int) -> Peer:
        variables = {
            "PYTHONPATH": os.pathsep.join(filter(None, [PYTHONPATH, os.environ.get("PYTHONPATH")])),
            "SWARM_HOME": self._folder / f"home-{number}",
            "HF_HUB_OFFLINE": "1",  # the lab's hosts reach only each other
            "HF_DATASETS_CACHE": self._folder.parent / "datasets",
        }
        command = [
            *("env", *(f"{name}={value}" for name, value in variables.items())),
            *(sys.executable, "-m", "benches.systems.example_peer", "--system", self._system, "--number", str(number)),
            *("--ips", *map(self._lab.ip, self._hosts), "--folder", str(self._folder), "--step-s", str(self._step_s)),
            *self._script,
        ]
        errors = self._folder / f"peer-{number}{'-again' if self._peers else ''}.log"
        return Peer.start(self._lab, number, self._hosts[number], command, errors=errors)

    def _invitation(self) -> str:
        command = [sys.executable, "-m", "swarm", "invite", "--uses", "2", "--home", str(self._folder / "home-0")]
        return subprocess.run(command, capture_output=True, text=True, check=True, cwd=ROOT).stdout.strip()

    def _sent_bytes(self) -> float:
        stats = self._lab.stats()
        return sum(stats[host]["up_bytes"] for host in self._hosts)

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            for peer in self._peers:
                if not peer.is_running():
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        peer.wait()
                    if not peer.of("left"):
                        raise DidNotFinish(f"peer {peer.number} has ended before {what}", why=peer.how_it_ended())
            if time.monotonic() > deadline:
                raise DidNotFinish(f"{self._system} has not reached {what} within {TIMEOUT_S:.0f} s")
            time.sleep(0.1)


def table(result: dict[str, Any]) -> str:
    is_plain = result["example"] == "plain"

    def cells(system: str, row: dict[str, Any]) -> list[str]:
        scores = (f"{100 * score:.1f}" if is_plain else f"{score:.3f}" for score in sorted(row["scores"]))
        equal = "" if len(row["weights"]) == 1 else "yes" if len(set(row["weights"])) == 1 else "no"
        steps, sent = ", ".join(map(str, row["steps"])), f"{row['bytes_per_peer'] / 1e6:.1f}"
        return [system, ", ".join(dict.fromkeys(scores)), equal, steps, sent, f"{row['seconds']:.0f}"]

    header = ["system", "% right" if is_plain else "loss", "equal models", "steps", "MB sent by a peer", "seconds"]
    return markdown(header, (cells(system, row) for system, row in result["rows"].items()))
