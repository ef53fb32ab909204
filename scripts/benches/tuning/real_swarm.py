"""`speed-up --real`: README's commands as real processes in the lab, timed from `swarm start` to the owner's export.

The owner starts a run and invites each friend as soon as that is possible, the friends join, and the owner exports the
model when their peer has ended. The export is scored on rows that no peer has seen. Steps are paced (paced_peer.py),
and the model is in everybody's hub cache.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
from transformers import AutoModelForCausalLM, AutoTokenizer
from wanlab.lab import Lab
from wanlab.topology import Topology, parse

from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.labpeer import DidNotFinish, Peer, popen
from benches.public_tasks import TASKS, Task, task_folder
from benches.tuning import real_causes
from swarm.errors import ConfigError
from swarm.home.saved_run import saved_runs
from swarm.launch.settings import FEWEST_FRAGMENTS
from swarm.plan.friends import times_sooner
from swarm.plan.needs import costs_of

UPLOAD_MBIT = 20
LAPTOP_MBIT = 5
NAMES = ("owner", "ada", "bob", "cy", "dee", "eli", "fay", "gus")
FIRST_HALF = ["--fragments", f"0:{FEWEST_FRAGMENTS // 2}"]
SECOND_HALF = ["--fragments", f"{FEWEST_FRAGMENTS // 2}:{FEWEST_FRAGMENTS}"]
QUARTERS = [["--fragments", f"{index}:{index + 1}"] for index in range(FEWEST_FRAGMENTS)]
SWARMS: dict[str, list[list[str]]] = {
    **{str(count): [[]] * count for count in range(1, len(NAMES) + 1)},
    "halves": [FIRST_HALF, SECOND_HALF],
    "quarters": QUARTERS,
    "quarters+1": [*QUARTERS, QUARTERS[1]],
    "2xhalves": 2 * [FIRST_HALF, SECOND_HALF],
    "2xquarters": 2 * QUARTERS,
    "1+half": [[], FIRST_HALF],
    "2+laptop": [[], [], ["--fragments", "0:1"]],
}
"""the options of each person, the owner first"""
DEFAULT_SWARMS = ("1", "2", "4")
POLL_S, STALL_S = 0.05, 300.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("real peers", f"in the lab. --swarms are of: {' '.join(SWARMS)}")
    group.add_argument(
        "--real", type=float, metavar="TOKENS_PER_S", help="time README's commands with real peers of this speed"
    )
    group.add_argument(
        "--upload", type=float, metavar="MBIT", help="check the forecast on such uplinks; all peers begin together"
    )
    group.add_argument(
        "--dilate",
        type=float,
        default=1.0,
        metavar="FACTOR",
        help="slow the pace and the lines by this factor, on a machine that cannot keep up with them",
    )
    group.add_argument("--baseline", type=Path, help="take one peer's figures from the run that had this --out")
    group.add_argument("--full", action="store_true", help="train all weights instead of adapters")
    group.add_argument("--run-seed", type=int, default=0, metavar="N", help="the --seed of `swarm start`")
    group.add_argument("--layers", type=int, metavar="N", help="keep only the first layers, so that stages are equal")


class Trial:
    """One run, from the first command to the export. `folder` receives the home folders, the logs and the export."""

    def __init__(self, lab: Lab, folder: Path, *, tokens_per_s: float | None, stall_s: float = STALL_S) -> None:
        """`tokens_per_s`: None for peers that are not paced."""
        self._stall_s = stall_s
        self._lab, self._folder, self._tokens_per_s = lab, folder, tokens_per_s
        self.peers: list[Peer] = []
        self.gate: Path | None = None
        """If set, no peer takes a step before all are ready"""

    def run(self, model: str, rows: Path, people: list[list[str]]) -> dict[str, Any]:
        """Returns the seconds until each phase has ended. Raises DidNotFinish."""
        owner = self._start("start", model, str(rows), "--share-text", *people[0])
        self._wait(owner.is_ready)
        for name, options in zip(NAMES[1:], people[1:], strict=False):
            line = shlex.split(self._type("invite", name))
            self._start(*line[line.index("join") :], *options)
        if self.gate is not None:
            self._wait(lambda: all(peer.is_ready() for peer in self.peers))
            self.gate.touch()
        last_owner = self._while_training(owner)
        self._wait(lambda: not last_owner.is_running())
        ended = time.monotonic()
        if not json.loads(self._type("export", str(self._folder / "export"), "--json"))["is_complete"]:
            raise DidNotFinish("the export is incomplete", why=last_owner.how_it_ended())
        moments = {
            "owner_ready": owner.of("ready")[0][0],
            "all_ready": max(peer.of("ready")[0][0] for peer in self.peers[: len(people)] if peer.is_ready()),
            "last_round": (last_owner.of("round") or owner.of("round"))[-1][0],
            "owner_ended": ended,
            "exported": time.monotonic(),
        }
        self._wait(lambda: not any(peer.is_running() for peer in self.peers))
        return {name: round(at - owner.began, 1) for name, at in moments.items()}

    def _while_training(self, owner: Peer) -> Peer:
        """Called once all friends are started. Returns the owner's process that ends the run."""
        return owner

    def close(self) -> None:
        """Ends all processes, and writes each peer's events with the seconds since the first command."""
        for peer in self.peers:
            self._lab.crash(peer.host)
            peer.wait()
            lines = (f"{at - self.peers[0].began:.2f} {json.dumps(event)}\n" for at, event in peer.lines)
            with (self._folder / f"{NAMES[peer.number]}.log").open("a") as log:
                log.writelines(lines)

    def _start(self, *words: str, number: int | None = None) -> Peer:
        """On the next host. `number`: of a person who has been there before."""
        host, number = self._lab.hosts[len(self.peers)], len(self.peers) if number is None else number
        program = ["benches.tuning.paced_peer", str(self._tokens_per_s)] if self._tokens_per_s else ["swarm"]
        if self.gate is not None:
            program = ["benches.worth.gated_peer", str(self.gate), "0", *program]
        argv = [sys.executable, "-m", *program, *words]
        argv += ["--home", str(self._folder / NAMES[number]), "--ui", "json", "--threads", "1"]
        errors = self._folder / f"{NAMES[number]}.err"
        self.peers.append(Peer.start(self._lab, number, host, _offline(argv), errors=errors))
        return self.peers[-1]

    def _type(self, *words: str) -> str:
        """Run another command of the owner, and return its output."""
        argv = _offline([sys.executable, "-m", "swarm", *words, "--home", str(self._folder / NAMES[0])])
        process = popen(self._lab, self._lab.hosts[0], argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        output, errors = process.communicate()
        if process.returncode:
            raise DidNotFinish(f"swarm {words[0]} failed", why=errors.strip())
        return output

    def _wait(self, condition: Callable[[], bool]) -> None:
        while not condition():
            time.sleep(POLL_S)
            for peer in self.peers:
                if peer.process.poll():
                    raise DidNotFinish(f"the peer of {NAMES[peer.number]} failed", why=peer.how_it_ended())
            owner = next(filter(Peer.is_running, self.peers), self.peers[-1])
            if time.monotonic() - max(map(_last_round_at, self.peers)) > self._stall_s:
                raise DidNotFinish(f"no round for {self._stall_s:.0f} s", why=owner.where())


def _last_round_at(peer: Peer) -> float:
    return next((at for at, event in reversed(peer.lines) if event["event"] == "round"), peer.began)


def _offline(argv: list[str]) -> list[str]:
    """The lab has no route to the hub."""
    return ["env", "HF_HUB_OFFLINE=1", *argv]


def over_pace(peer: Peer) -> float:
    """How much longer its passes took than their pace allows, as a share of that."""
    took_s, due_s = real_causes.paced_seconds(peer)
    return took_s / due_s - 1 if due_s else 0.0


def first_layers(model: str, layers: int, folder: Path) -> str:
    AutoModelForCausalLM.from_pretrained(model, num_hidden_layers=layers).save_pretrained(folder)
    AutoTokenizer.from_pretrained(model).save_pretrained(folder)
    return str(folder)


def home_lines(upload_mbit: float, people: int, *, has_laptop: bool = False, dilation: float = 1.0) -> Topology:
    """The lines that the forecast assumes for this upload speed. A laptop is the last host, with a slow uplink."""
    upload_mbit /= dilation
    line = {"up": f"{upload_mbit:g}mbit", "down": f"{5 * upload_mbit:g}mbit", "latency": f"{20 * dilation:g}ms"}
    hosts = dict.fromkeys(NAMES[:people], line)
    if has_laptop:
        hosts[NAMES[people - 1]] = line | {"up": f"{LAPTOP_MBIT / dilation:g}mbit"}
    return parse({"hosts": hosts})


def forecast_s(home: Path, *, peers: int, alone_s: float, upload_mbit: float) -> float:
    """The forecast training time of the run in this home folder, if one peer needs `alone_s`."""
    (run,) = saved_runs(home)
    speed = run.train.total_tokens / alone_s
    upload = upload_mbit * 1e6 / 8
    return alone_s / times_sooner(run, costs_of(run), peers=peers, tokens_per_s=speed, upload_bytes_per_s=upload)


def measure_swarm(
    options: argparse.Namespace, task: Task, swarm: str, logs: Path, alone: Mapping[str, Any] | None
) -> dict[str, Any]:
    """`alone` has the figures of one peer, if they are known."""
    upload = options.upload or UPLOAD_MBIT
    lines = home_lines(upload, len(SWARMS[swarm]), has_laptop=swarm.endswith("laptop"), dilation=options.dilate)
    with common.workspace() as folder, common.lab(lines, name=f"real{os.getpid()}") as lab:
        task.write(folder / "rows.jsonl")
        model = first_layers(options.model, options.layers, folder / "model") if options.layers else options.model
        owner, *friends = SWARMS[swarm]
        friends = [[*words, "--base", model] for words in friends] if options.layers else friends
        trial = Trial(lab, folder, tokens_per_s=options.real / options.dilate)
        trial.gate = folder / "go" if options.upload else None
        owner = [*owner, *(f"--set={setting}" for setting in options.set), *["--full"] * options.full]
        psutil.cpu_percent()
        try:
            seconds = trial.run(model, folder / "rows.jsonl", [[*owner, "--seed", str(options.run_seed)], *friends])
        finally:
            trial.close()
            logs.mkdir(parents=True, exist_ok=True)
            for log in [*folder.glob("*.log"), *folder.glob("*.err")]:
                (logs / log.name).write_text(log.read_text())
        machine = {"busy": psutil.cpu_percent() / 100, "over_pace": max(map(over_pace, trial.peers))}
        causes = real_causes.causes_of(dict(zip(NAMES, trial.peers, strict=False)), seconds)
        if options.upload and alone is not None and swarm.isdigit():
            seconds["forecast"] = forecast_s(
                folder / NAMES[0], peers=int(swarm), alone_s=training_s(alone), upload_mbit=options.upload
            )
        export = folder / "export"
        score = task.score(AutoModelForCausalLM.from_pretrained(export).float(), AutoTokenizer.from_pretrained(export))
    tokens = [max((count for _, count in peer.points("tokens")), default=0) for peer in trial.peers]
    return {"seconds": seconds, "tokens": tokens, "causes": causes, **machine, **score._asdict()}


def recorded_baseline(out: Path, key: str) -> dict[str, Any]:
    if (figures := Kept(out.with_suffix("")).figures_of_any_code(key)) is None:
        raise ConfigError(f"{out} has no run of one peer with these options", do="leave out --baseline")
    return figures


def measure(options: argparse.Namespace, swarms: Sequence[str]) -> dict[str, Any]:
    if unknown := [swarm for swarm in swarms if swarm not in SWARMS]:
        raise ConfigError(f"--real has no swarm {unknown[0]!r}", do=f"choose from: {' '.join(SWARMS)}")
    if not options.real > 0:
        raise ConfigError("--real must be a positive speed", why=f"got {options.real}")
    task = TASKS[options.task](task_folder(options.data, options.task))
    rows, test_rows = (100, 20) if options.quick else (options.rows, options.test_rows)
    task = replace(task, train=task.train[:rows], test=task.test[:test_rows])
    AutoTokenizer.from_pretrained(options.model), AutoModelForCausalLM.from_pretrained(options.model)  # fills the cache
    folder, found = options.out.with_suffix(""), {}
    for swarm in swarms:
        key = f"{options.task} {len(task.train)} {len(task.test)} {options.model} real {options.real} swarm {swarm}"
        key += f" seed {options.run_seed} layers {options.layers} set {options.set} upload {options.upload}"
        key += f" full {options.full} dilate {options.dilate}"
        if swarm == "1" and options.baseline:
            figures = recorded_baseline(options.baseline, key)
        elif (figures := Kept(folder).figures(key)) is None:
            figures = measure_swarm(options, task, swarm, folder / f"logs-{swarm}", found.get("1"))
            Kept(folder).keep(key, figures)
        print(f"  {swarm}: {figures['seconds']}, {figures['right']:.1f} % right", flush=True)
        found[swarm] = figures
    return {"task": options.task, "real": found}


def training_s(figures: Mapping[str, Any]) -> float:
    return figures["seconds"]["last_round"] - figures["seconds"]["all_ready"]


def table(result: Mapping[str, Any]) -> str:
    alone, rows = result["real"].get("1"), []
    for swarm, figures in result["real"].items():
        seconds = figures["seconds"]
        rows.append(
            [
                swarm,
                f"{figures['right']:.1f}",
                f"{figures['loss']:.3f}",
                *(f"{seconds[phase]:.0f}" for phase in ("all_ready", "last_round", "exported")),
                f"{alone['seconds']['exported'] / seconds['exported']:.2f}" if alone else "",
                f"{training_s(alone) / training_s(figures):.2f}" if alone else "",
                f"{training_s(figures) / seconds['forecast']:.2f}" if "forecast" in seconds else "",
                f"{figures['over_pace']:.1%}",
                f"{figures['busy']:.0%}",
            ]
        )
    header = ["peers", "% right", "loss", "s until all train", "the last round", "the export", "times sooner"]
    header += ["training speed", "time / forecast", "passes over their pace", "cores busy"]
    causes = [real_causes.tables_of(swarm, one["causes"]) for swarm, one in result["real"].items() if "causes" in one]
    return "\n\n".join([tables.markdown(header, rows), *causes])
