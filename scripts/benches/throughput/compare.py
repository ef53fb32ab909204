"""Tokens per CPU-second of the default fine-tune on one core, beside TRL's SFTTrainer and an older commit.

Each system has a process with one thread, and they take one inner step in turn, so that a machine whose speed drifts
affects all alike. All learn the answers of the same examples with about the same number of tokens a step, and padding
does not count. A peer has the settings and the memory plan that `swarm peer --new-swarm --model M --data FILE` chooses.

Rounds are timed in a simulated swarm, on the tensors of a middle fragment. Their time per value is charged for all
trained values, as often as the run has a round: for a peer that is alone, and for each of three peers. Startup,
validation, checkpoints and the network are left out for every system.

`--limit` adds a peer of which only the matrix products with weights are timed: its speed if all else took no time.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from benches import options as common
from benches import table as tables
from benches.commands import ROOT, say, unpacked
from benches.public_tasks import bash_pairs, nl2bash, task_folder
from benches.throughput.trl_steps import FASTEST, SETTINGS
from swarm.errors import ConfigError, SwarmError
from swarm.host.program import HUGE_PAGES_VARIABLE
from swarm.units import format_bytes, parse_bytes

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NAME = "throughput"
HELP = "tokens per CPU-second of the default fine-tune with its rounds, beside TRL and an older commit"
PEER, EXAMPLES, WARM_UP_STEPS = "peer", 1500, 2
LIMIT = "matrix products only"
SWARMS = {"alone": 1, "of_three": 3}


def _write_rows(file: Path, rows: list[dict[str, Any]]) -> None:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


def _short_chats(data: Path, file: Path) -> None:
    _write_rows(file, [{"messages": chat_of(pair)} for pair in bash_pairs(task_folder(data, "nl2bash"))[:EXAMPLES]])


def _long_chats(data: Path, file: Path) -> None:
    lines = (task_folder(data, "gsm8k") / "train.jsonl").read_text(encoding="utf-8").splitlines()[:EXAMPLES]
    _write_rows(file, [{"messages": chat_of((row["question"], row["answer"]))} for row in map(json.loads, lines)])


TEXTS: dict[str, Callable[[Path, Path], None]] = {
    "chats": _short_chats,  # the model's chat template puts its system prompt before each
    "pairs": lambda data, file: nl2bash(task_folder(data, "nl2bash")).write(file),  # the same without a template
    "long-chats": _long_chats,
}


def chat_of(pair: tuple[str, str]) -> list[dict[str, str]]:
    return [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--model", default=MODEL, help=f"folder or hub id ({MODEL})")
    parser.add_argument(
        "--text",
        nargs="+",
        choices=TEXTS,
        default=["chats", "pairs"],
        help="nl2bash as chats with a shared system prompt or as pairs without one, or gsm8k as chats (chats pairs)",
    )
    parser.add_argument("--weights", nargs="+", choices=["lora", "all"], default=["lora", "all"], help="(lora all)")
    parser.add_argument("--base", choices=["bf16", "nf4"], help="format of the peer's frozen base (its default)")
    parser.add_argument("--max-memory", type=parse_bytes, metavar="SIZE", help="of the peer (all that is free)")
    parser.add_argument("--trl", nargs="*", choices=SETTINGS, default=[FASTEST], help=f"TRL's settings ({FASTEST})")
    parser.add_argument(
        "--against",
        nargs="+",
        default=[],
        metavar="COMMIT",
        help="also the peers of these commits, or of folders with a copy of one and perhaps its .venv",
    )
    parser.add_argument("--limit", action="store_true", help="also time only the matrix products of the peer's steps")
    parser.add_argument("--steps", type=int, default=12, help="timed steps of each system; 0 times rounds only (12)")
    parser.add_argument("--rounds", type=int, default=2, help="timed rounds of each peer; 0 leaves them out (2)")
    parser.add_argument("--round-values", type=int, default=20_000_000, metavar="N", help="at most (20,000,000)")


def measure(options: argparse.Namespace) -> dict[str, list[dict[str, Any]]]:
    if options.quick:
        options.text, options.steps, options.rounds, options.round_values = options.text[:1], 1, 1, 100_000
    if min(options.steps, options.rounds) < 0 or options.round_values < 1:
        raise ConfigError("--steps and --rounds must be at least 0, and --round-values at least 1")
    result: dict[str, list[dict[str, Any]]] = {"steps": [], "rounds": []}

    def add(part: str, **row: Any) -> None:
        result[part].append(row)
        say(json.dumps(row))

    with common.workspace() as folder, contextlib.ExitStack() as stack:
        for text in options.text:
            TEXTS[text](options.data, folder / f"{text}.jsonl")
        roots = {PEER: ROOT}
        for number, older in enumerate(options.against):
            (copy := folder / f"commit-{number}").mkdir()
            roots[older] = Path(older) if (Path(older) / "swarm").is_dir() else unpacked(older, copy)
        peers = {name: stack.enter_context(_started(root, is_peer=True)) for name, root in roots.items()}
        limit = {LIMIT: stack.enter_context(_started(ROOT, is_peer=True))} if options.limit and options.steps else {}
        rivals = {name: stack.enter_context(_started(ROOT, is_peer=False)) for name in options.trl if options.steps}
        model = str(Path(options.model).absolute()) if Path(options.model).is_dir() else options.model
        for weights in options.weights:
            cases = [
                {"model": model, "file": str(folder / f"{text}.jsonl"), "lora": weights == "lora"}
                for text in options.text
            ]
            round_ns = _time_rounds(peers, cases[0], options)
            for name, times in round_ns.items():
                add("rounds", weights=weights, system=name, **times)
            for text, case in zip(options.text, cases, strict=True) if options.steps else ():
                for row in _time_steps(peers | limit, rivals, case, round_ns, options):
                    add("steps", weights=weights, text=text, **row)
    return result


class _Worker:
    """See worker.py."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def ask(self, request: object) -> Any:
        assert self._process.stdout is not None
        print(json.dumps(request), file=self._process.stdin, flush=True)
        if not (line := self._process.stdout.readline()):
            raise SwarmError("a system has failed", why="its error is above")
        return json.loads(line)


@contextlib.contextmanager
def _started(root: Path, *, is_peer: bool) -> Iterator[_Worker]:
    """`root`: the checkout whose worker, package and simulators run."""
    environment = dict(os.environ)
    environment.pop(HUGE_PAGES_VARIABLE, None)  # set for this process; each system has its own defaults
    own_python = root / ".venv" / "bin" / "python"
    python = str(own_python) if root != ROOT and own_python.exists() else sys.executable
    with subprocess.Popen(
        [python, "-m", "benches.throughput.worker", "peer" if is_peer else "trl"],
        cwd=root,
        text=True,
        env=environment | {"PYTHONPATH": str(root / "scripts")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        yield _Worker(process)


def _alternate(workers: Mapping[str, _Worker], count: int) -> dict[str, list[dict[str, float]]]:
    reports = [{name: worker.ask("next") for name, worker in workers.items()} for _ in range(count)]
    for worker in workers.values():
        worker.ask("stop")
    return {name: [report[name] for report in reports] for name in workers}


def _time_rounds(
    peers: Mapping[str, _Worker], case: dict[str, Any], options: argparse.Namespace
) -> dict[str, dict[str, float]]:
    """Name of a peer -> swarm -> CPU nanoseconds of a round, for each value and peer."""
    found: dict[str, dict[str, float]] = {}
    for swarm, size in SWARMS.items() if options.rounds else ():
        for worker in peers.values():
            worker.ask({**case, "job": "rounds", "peers": size, "most_values": options.round_values})
        for name, reports in _alternate(peers, options.rounds).items():
            seconds = statistics.fmean(report["cpu_s"] / report["count"] for report in reports)
            found.setdefault(name, {})[swarm] = round(1e9 * seconds, 1)
    return found


def _time_steps(
    peers: Mapping[str, _Worker],
    rivals: Mapping[str, _Worker],
    case: dict[str, Any],
    round_ns: Mapping[str, Mapping[str, float]],
    options: argparse.Namespace,
) -> Iterator[dict[str, Any]]:
    steps, job = options.steps, {**case, "job": "steps", "base": options.base, "max_memory": options.max_memory}
    runs = {name: worker.ask({**job, "only_products": name == LIMIT}) for name, worker in peers.items()}
    shape = {key: runs[PEER][key] for key in ("length", "sequences")}
    for name, worker in rivals.items():
        worker.ask({**case, **shape, "job": "trl", "settings": name})
    workers = {**peers, **{f"TRL {name}": worker for name, worker in rivals.items()}}
    for name, reports in _alternate(workers, WARM_UP_STEPS + steps).items():
        tokens, cpu_s = (sum(report[key] for report in reports[WARM_UP_STEPS:]) for key in ("count", "cpu_s"))
        speeds = [report["count"] / report["cpu_s"] for report in reports[WARM_UP_STEPS:]]
        row = {"system": name, **shape, "steps": round(tokens / cpu_s, 1), "each_step": tables.spread(speeds)}
        row["peak_bytes"] = reports[-1]["peak_bytes"]
        for swarm, nanoseconds in round_ns.get(name, {}).items():
            run = runs[name]
            # a round is due after a number of tokens with padding, or after a time
            round_steps = min(run[f"round_steps_{swarm}"], run["max_round_s"] * steps / cpu_s)
            rounds_s = steps / round_steps * run["values"] * nanoseconds / 1e9
            row[swarm] = round(tokens / (cpu_s + rounds_s), 1)
        yield row


def table(result: Mapping[str, list[Mapping[str, Any]]]) -> str:
    steps, rounds = result["steps"], result["rounds"]
    ours = {(row["weights"], row["text"]): row for row in steps if row["system"] == PEER}
    columns = {"steps": "steps only"}
    if rounds:
        columns |= {"alone": "with rounds, alone", "of_three": "with rounds, one of three"}

    def speed(row: Mapping[str, Any], column: str) -> str:
        own, peer = (one.get(column, one["steps"]) for one in (row, ours[row["weights"], row["text"]]))
        return f"{own:.0f}" if row["system"] == PEER else f"{own:.0f} ({peer / own:.2f})"

    def cost(row: Mapping[str, Any], swarm: str) -> str:
        peer = next(one for one in rounds if (one["weights"], one["system"]) == (row["weights"], PEER))
        return f"{row[swarm]:.0f}" + ("" if row is peer else f" ({peer[swarm] / row[swarm]:.2f})")

    parts = []
    if steps:
        rows = [
            [
                row["weights"],
                row["text"],
                row["system"],
                *(speed(row, key) for key in columns),
                format_bytes(row["peak_bytes"]),
            ]
            for row in steps
        ]
        parts.append("Tokens per CPU-second, and in parentheses how many times faster the peer is:")
        parts.append(tables.markdown(["weights", "text", "system", *columns.values(), "peak memory so far"], rows))
    if rounds:
        rows = [[row["weights"], row["system"], *(cost(row, swarm) for swarm in SWARMS)] for row in rounds]
        parts.append("CPU-seconds of a round per billion values, and in parentheses the share that the peer takes:")
        parts.append(tables.markdown(["weights", "system", "alone", "one of three"], rows))
    return "\n\n".join(parts)
